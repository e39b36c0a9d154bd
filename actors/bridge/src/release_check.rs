//! Release check: executes the [verdict](simpledynamo_protocol::node::release) on a peer whose
//! handshake does not tell its release.
//!
//! The link sends such a peer only status polls, and the listener holds back its messages until the
//! status arrives. An accepted peer thus loses no message.

use super::{
    Inbound, PeerIdentity,
    codec::{self, Decoded, Decoder, PLAIN_BYTES_MAX},
    handshake::HandshakeError,
    hello::VERSION_MIN,
};
use bytes::BytesMut;
use simpledynamo_protocol::{
    message::{Message, RpcId, status::AskCondition},
    node::release::{PREVIOUS_RELEASE, ReleaseVerdict},
};
use std::{io, time::Duration};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// The poll is repeated, because the peer drops its answer while it has no connection to this node.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The most bytes that are held back for a peer. Beyond them its connection is closed.
const HELD_BYTES_MAX: usize = 32 << 20;

/// Returns the verdict on a peer that has completed a handshake of this version.
pub(super) fn verdict(inbound: &dyn Inbound, peer: PeerIdentity, version: u16) -> ReleaseVerdict {
    if version == VERSION_MIN {
        return inbound.judge_release(peer);
    }
    inbound.record_format(peer, PREVIOUS_RELEASE.data_format);
    ReleaseVerdict::Accept
}

/// The dialer's side: polls the peer until it is accepted or refused.
pub(super) async fn poll<S: AsyncWrite + Unpin>(
    stream: &mut S,
    inbound: &dyn Inbound,
    peer: PeerIdentity,
    version: u16,
) -> Result<(), HandshakeError> {
    loop {
        match verdict(inbound, peer, version) {
            ReleaseVerdict::Accept => return Ok(()),
            ReleaseVerdict::Refuse(refusal) => return Err(HandshakeError::Release(refusal)),
            ReleaseVerdict::AwaitStatus => {}
        }
        let poll = AskCondition { rpc: RpcId::default() }.into();
        let mut frame = BytesMut::new();
        codec::encode(&poll, None, &mut frame, PLAIN_BYTES_MAX).map_err(io::Error::other)?;
        stream.write_all(&frame).await?;
        stream.flush().await?;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// The listener's side: reads until the peer is accepted or refused. Returns all that it has read.
pub(super) async fn hold_back<S: AsyncRead + Unpin>(
    stream: &mut S,
    inbound: &dyn Inbound,
    peer: PeerIdentity,
    version: u16,
) -> Result<BytesMut, HandshakeError> {
    let decoder = Decoder::new(HELD_BYTES_MAX);
    let mut held = BytesMut::new();
    let mut undecoded = BytesMut::new();
    loop {
        match verdict(inbound, peer, version) {
            ReleaseVerdict::Accept => return Ok(held),
            ReleaseVerdict::Refuse(refusal) => return Err(HandshakeError::Release(refusal)),
            ReleaseVerdict::AwaitStatus => {}
        }
        let start = held.len();
        if start > HELD_BYTES_MAX || stream.read_buf(&mut held).await? == 0 {
            return Err(io::Error::other("the peer has not reported its release").into());
        }
        undecoded.extend_from_slice(held.split_at(start).1);
        while let Some(decoded) = decoder.decode(&mut undecoded).map_err(io::Error::other)? {
            if let Decoded::Message(message)
            | Decoded::Traced(message, _)
            | Decoded::Stamped(message, ..) = decoded
                && let Message::Condition(status) = message
            {
                inbound.record_format(peer, status.data_format);
            }
        }
    }
}
