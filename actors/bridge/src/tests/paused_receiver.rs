//! A receiver that is paused at the end of its handshake, while its peer already sends requests.

use super::{
    super::{Bridge, net::Net},
    support::*,
};
use crate::flow::{Cause, Recorder};
use simpledynamo_base::{common::clock::Clock, settings::address::Host};
use simpledynamo_protocol::{message::Message, ring::NodeId};
use std::{
    cell::Cell,
    io,
    net::SocketAddr,
    pin::Pin,
    rc::Rc,
    task::{Context, Poll},
};
use tokio::io::{AsyncWrite, DuplexStream, Join, ReadHalf, WriteHalf, join, split};

type Hook = Rc<dyn Fn()>;

/// A network that calls its hook after each packet that a listener sends.
#[derive(Clone)]
struct HookedNet(MemoryNet, Hook);

struct HookedWriter(WriteHalf<DuplexStream>, Hook);

fn hooked(stream: DuplexStream, hook: Hook) -> <HookedNet as Net>::Stream {
    let (reader, writer) = split(stream);
    join(reader, HookedWriter(writer, hook))
}

impl Net for HookedNet {
    type Stream = Join<ReadHalf<DuplexStream>, HookedWriter>;
    type Listener = <MemoryNet as Net>::Listener;

    async fn bind(&self, at: SocketAddr) -> io::Result<(Self::Listener, SocketAddr)> {
        self.0.bind(at).await
    }

    async fn accept(&self, at: &mut Self::Listener) -> io::Result<(Self::Stream, SocketAddr)> {
        let (stream, from) = self.0.accept(at).await?;
        Ok((hooked(stream, self.1.clone()), from))
    }

    async fn connect(&self, to: SocketAddr, host: Host) -> io::Result<Self::Stream> {
        Ok(hooked(self.0.connect(to, host).await?, Rc::new(|| {})))
    }
}

impl AsyncWrite for HookedWriter {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        (self.1)();
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}

#[test]
fn the_pause_does_not_extend_the_lifetime_of_a_request() {
    run(async {
        let (net, clock, inbox) = (MemoryNet::default(), Clock::system(), Inbox::default());
        let paused_at = Rc::new(Cell::new(0));
        let pause = {
            let (clock, inbox, paused_at) = (clock.clone(), inbox.clone(), paused_at.clone());
            let welcomed = Cell::new(0);
            // The first packet after an admission ends the handshake.
            move || {
                if welcomed.replace(inbox.admitted().len()) < welcomed.get() {
                    paused_at.set(clock.steady());
                    while clock.steady() == paused_at.get() {
                        std::thread::yield_now();
                    }
                }
            }
        };
        let (two, recorder) = (settings(2), Recorder::off(clock.clone()));
        let (bridge, paused) = (Bridge::default(), HookedNet(net.clone(), Rc::new(pause)));
        let started =
            bridge.start(paused, (&two, &two.ring), identity(2, 1), &recorder, inbox.clone());
        let _two = started.await.unwrap();
        let (one, _) = start(&net, &settings(1)).await;
        until(|| one.identity(NodeId(2)).is_some()).await;

        // The sender does not know the receiver's clock, so the request travels without an expiry.
        one.send(NodeId(2), &request(clock.steady() + 3_600_000), Cause::NONE);
        until(|| !inbox.received().is_empty()).await;
        let (_, Message::Request(received)) = &inbox.received()[0] else { panic!("no request") };
        let lifetime = u64::try_from(two.request_lifetime().as_millis()).unwrap();
        assert!(received.expires <= paused_at.get() + lifetime);
    });
}
