//! A TCP proxy that delays each direction, for `bench/large/shared-connection`.
//!
//! `delay_proxy MICROSECONDS PORT:TARGET_PORT...` runs on loopback until its input ends. It uses
//! threads, because tokio's timers round to milliseconds. It builds with `rustc` alone.

use std::{
    env,
    error::Error,
    io::{self, Read, Write},
    net::{Ipv4Addr, Shutdown, TcpListener, TcpStream},
    sync::mpsc,
    thread,
    time::{Duration, Instant},
};

const CHUNK_BYTES: usize = 64 << 10;
const QUEUED_CHUNKS: usize = 1024;

/// Reading continues while earlier chunks wait, so that their delays overlap.
fn forward(mut source: TcpStream, mut sink: TcpStream, delay: Duration) {
    let (queue, chunks) = mpsc::sync_channel::<(Instant, Vec<u8>)>(QUEUED_CHUNKS);
    thread::spawn(move || {
        let mut buffer = vec![0; CHUNK_BYTES];
        while let Ok(length @ 1..) = source.read(&mut buffer) {
            if queue.send((Instant::now() + delay, buffer[..length].to_vec())).is_err() {
                break;
            }
        }
    });
    thread::spawn(move || {
        for (due, chunk) in chunks {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            if sink.write_all(&chunk).is_err() {
                break;
            }
        }
        sink.shutdown(Shutdown::Both)
    });
}

fn connect(client: TcpStream, target: u16, delay: Duration) -> io::Result<()> {
    let server = TcpStream::connect((Ipv4Addr::LOCALHOST, target))?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    forward(client.try_clone()?, server.try_clone()?, delay);
    forward(server, client, delay);
    Ok(())
}

fn main() -> Result<(), Box<dyn Error>> {
    let usage = "usage: delay_proxy MICROSECONDS PORT:TARGET_PORT...";
    let mut arguments = env::args().skip(1);
    let delay = Duration::from_micros(arguments.next().ok_or(usage)?.parse()?);
    for route in arguments {
        let (port, target) = route.split_once(':').ok_or(usage)?;
        let target = target.parse()?;
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port.parse()?))?;
        thread::spawn(move || {
            for client in listener.incoming().map_while(Result::ok) {
                // The target may still be starting. The client sees a closed connection.
                let _ = connect(client, target, delay);
            }
        });
    }
    io::copy(&mut io::stdin(), &mut io::sink())?;
    Ok(())
}
