//! The launcher of test clusters: free ports, `[[node]]` tables and child processes.
//!
//! The process harness, `dynamo torture`, the tests and the benchmarks all use it. The benchmarks
//! include this file without linking the server, so it imports nothing from this crate.

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use socket2::{Domain, Socket, Type};
use std::{
    fs::File,
    io,
    net::{Ipv4Addr, SocketAddr},
    path::Path,
    process::{Child, Command},
};

/// A port on the loopback interface, which the kernel has picked.
///
/// It stays bound without listening, so neither another test nor an outgoing connection can take
/// the port of a stopped server. The server binds it too (`SO_REUSEADDR`).
pub struct Port {
    pub socket: Socket,
    pub address: SocketAddr,
}

impl Port {
    pub fn reserve() -> io::Result<Port> {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
        socket.set_reuse_address(true)?;
        socket.bind(&SocketAddr::from((Ipv4Addr::LOCALHOST, 0)).into())?;
        let address = socket.local_addr()?.as_socket().ok_or(io::ErrorKind::Unsupported)?;
        Ok(Port { socket, address })
    }
}

/// The ports that every node needs.
pub struct NodePorts {
    pub client: Port,
    pub peer: Port,
    pub http: Port,
}

impl NodePorts {
    pub fn reserve() -> io::Result<NodePorts> {
        Ok(NodePorts { client: Port::reserve()?, peer: Port::reserve()?, http: Port::reserve()? })
    }

    /// Returns the node's table for `cluster.toml`.
    pub fn table(&self, id: u32) -> String {
        self.table_via(id, self.peer.address)
    }

    /// Like [`NodePorts::table`], for a node that reaches this one at the address `peer`.
    pub fn table_via(&self, id: u32, peer: SocketAddr) -> String {
        let client = self.client.address;
        let http = self.http.address;
        format!(
            "[[node]]\nid = {id}\nclient = \"{client}\"\npeer = \"{peer}\"\nhttp = \"{http}\"\n"
        )
    }

    /// Returns the options of `dynamo node` that replace the table.
    pub fn options(&self) -> Vec<String> {
        let ports = [("--client", &self.client), ("--peer", &self.peer), ("--http", &self.http)];
        ports.iter().flat_map(|(name, port)| [name.to_string(), port.address.to_string()]).collect()
    }
}

/// A child process, which is killed and reaped on drop.
pub struct Process(pub Child);

impl Process {
    pub fn spawn(command: &mut Command) -> io::Result<Process> {
        command.spawn().map(Process).map_err(|error| {
            io::Error::new(error.kind(), format!("{}: {error}", command.get_program().display()))
        })
    }

    /// Like [`Process::spawn`], and appends both outputs to the file `log`.
    pub fn spawn_with_log(command: &mut Command, log: &Path) -> io::Result<Process> {
        let log = File::options().create(true).append(true).open(log)?;
        Process::spawn(command.stdout(log.try_clone()?).stderr(log))
    }

    pub fn is_running(&mut self) -> bool {
        matches!(self.0.try_wait(), Ok(None))
    }

    /// Does nothing after the exit, when the process id may belong to another process.
    pub fn signal(&mut self, signal: Signal) -> io::Result<()> {
        if self.is_running() {
            kill(Pid::from_raw(self.0.id().cast_signed()), signal)?;
        }
        Ok(())
    }

    /// Waits for the exit. Returns `None` if a signal has ended the process.
    pub fn exit_code(&mut self) -> Option<i32> {
        self.0.wait().ok()?.code()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // An error means that the process has already exited.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
