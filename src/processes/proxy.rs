//! TCP proxies that hold, delay or cut the peer links.
//!
//! In node A's configuration, B's peer address is that of the proxy A → B. Each direction of a
//! proxy has its own fault state ([`Flow`]). A one-way partition from A to B holds all that A
//! sends: its messages in the proxy A → B, and its handshake replies in the proxy B → A. All
//! proxies run on a separate thread, so links work while the thread that created them is blocked.
//!
//! A proxy holds one chunk of [`CHUNK_BYTES`]; further bytes stay in the socket buffers. A held
//! link still accepts connections, but their handshake does not complete.

use super::launcher::Port;
use simpledynamo_actors::harness::Rng;
use std::{
    cell::RefCell,
    io,
    net::SocketAddr,
    ops::Range,
    rc::Rc,
    thread::{self, JoinHandle},
    time::Duration,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{
        TcpListener, TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
    runtime::Builder,
    sync::{oneshot, watch},
    task::{LocalSet, spawn_local},
    time::sleep,
};

/// The buffer size for each direction of a connection.
const CHUNK_BYTES: usize = 64 * 1024;
const BACKLOG: i32 = 16;
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// The fault state of one direction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Flow {
    /// Whether bytes are held back instead of forwarded.
    pub(crate) held: bool,
    /// Whether all connections are closed, including new ones.
    pub(crate) cut: bool,
    /// The range from which each chunk's delay is drawn.
    pub(crate) delay: Range<Duration>,
}

impl Flow {
    pub(crate) const OPEN: Flow =
        Flow { held: false, cut: false, delay: Duration::ZERO..Duration::ZERO };
    pub(crate) const HELD: Flow = Flow { held: true, ..Flow::OPEN };
    pub(crate) const CUT: Flow = Flow { cut: true, ..Flow::OPEN };
}

/// The controls of one directed link's proxy.
pub(crate) struct Proxy {
    /// The index of the node that dials.
    pub(crate) from: usize,
    /// The index of the node that is dialed.
    pub(crate) to: usize,
    pub(crate) address: SocketAddr,
    /// The faults injected into traffic from the dialing node.
    pub(crate) forward: watch::Sender<Flow>,
    /// The faults injected into traffic back to the dialing node.
    pub(crate) backward: watch::Sender<Flow>,
}

/// All proxies of a cluster. Dropping this stops them.
pub(crate) struct Proxies {
    pub(crate) all: Vec<Proxy>,
    /// Dropped to stop the thread.
    stop: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

/// The part of a proxy that moves to the proxies' thread.
struct ProxyTask {
    listener: std::net::TcpListener,
    target: SocketAddr,
    forward_flow: watch::Receiver<Flow>,
    backward_flow: watch::Receiver<Flow>,
}

impl Proxies {
    /// Starts a proxy for each ordered pair of nodes. `peers` are the nodes' real addresses.
    pub(crate) fn start(peers: &[SocketAddr], seed: u64) -> io::Result<Proxies> {
        let (mut all, mut tasks) = (Vec::new(), Vec::new());
        for from in 0..peers.len() {
            for (to, target) in peers.iter().enumerate().filter(|(to, _)| *to != from) {
                let Port { socket, address } = Port::reserve()?;
                socket.listen(BACKLOG)?;
                socket.set_nonblocking(true)?;
                let (forward, forward_flow) = watch::channel(Flow::OPEN);
                let (backward, backward_flow) = watch::channel(Flow::OPEN);
                all.push(Proxy { from, to, address, forward, backward });
                tasks.push(ProxyTask {
                    listener: socket.into(),
                    target: *target,
                    forward_flow,
                    backward_flow,
                });
            }
        }
        let (stop, stopped) = oneshot::channel();
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let proxies = thread::Builder::new().name("proxies".to_owned()).spawn(move || {
            let run = async {
                let rng = Rc::new(RefCell::new(Rng::new(seed, 5)));
                for task in tasks {
                    spawn_local(accept(task, Rc::clone(&rng)));
                }
                // Completes when the sender is dropped.
                let _ = stopped.await;
            };
            LocalSet::new().block_on(&runtime, run);
        })?;
        Ok(Proxies { all, stop: Some(stop), thread: Some(proxies) })
    }
}

impl Drop for Proxies {
    fn drop(&mut self) {
        drop(self.stop.take());
        if let Some(thread) = self.thread.take() {
            // If the thread has panicked, the panic hook has already reported it.
            let _ = thread.join();
        }
    }
}

async fn accept(task: ProxyTask, rng: Rc<RefCell<Rng>>) {
    let ProxyTask { listener, target, forward_flow, backward_flow } = task;
    // Fails only while the runtime shuts down.
    let Ok(listener) = TcpListener::from_std(listener) else { return };
    loop {
        match listener.accept().await {
            Ok((dialer, _)) => {
                spawn_local(connection(
                    dialer,
                    target,
                    forward_flow.clone(),
                    backward_flow.clone(),
                    rng.clone(),
                ));
            }
            Err(_) => sleep(ACCEPT_PAUSE).await,
        }
    }
}

/// Proxies one connection until either side closes it or the link is cut.
async fn connection(
    dialer: TcpStream,
    target: SocketAddr,
    forward_flow: watch::Receiver<Flow>,
    backward_flow: watch::Receiver<Flow>,
    rng: Rc<RefCell<Rng>>,
) {
    let cut = |mut flow: watch::Receiver<Flow>| async move {
        // An error means that the proxy was dropped, which also cuts the link.
        let _ = flow.wait_for(|flow| flow.cut).await;
    };
    let (forward_cut, backward_cut) = (cut(forward_flow.clone()), cut(backward_flow.clone()));
    let pass = async {
        let listener = TcpStream::connect(target).await?;
        dialer.set_nodelay(true)?;
        listener.set_nodelay(true)?;
        let (from_dialer, to_dialer) = dialer.into_split();
        let (from_listener, to_listener) = listener.into_split();
        tokio::try_join!(
            pump(from_dialer, to_listener, forward_flow, &rng),
            pump(from_listener, to_dialer, backward_flow, &rng)
        )
    };
    // Both sockets close, whichever branch completes.
    tokio::select! {
        biased;
        () = forward_cut => {}
        () = backward_cut => {}
        _ = pass => {}
    }
}

/// Copies bytes in one direction. EOF is an error, so that it also ends the other direction.
async fn pump(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    mut flow: watch::Receiver<Flow>,
    rng: &RefCell<Rng>,
) -> io::Result<()> {
    let mut chunk = vec![0; CHUNK_BYTES];
    loop {
        let length = from.read(&mut chunk).await?;
        if length == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let delay = flow.borrow().delay.clone();
        if !delay.end.is_zero() {
            let delay = rng.borrow_mut().span(&delay);
            sleep(delay).await;
        }
        flow.wait_for(|flow| !flow.held).await.map_err(io::Error::other)?;
        to.write_all(chunk.get(..length).unwrap_or_default()).await?;
    }
}
