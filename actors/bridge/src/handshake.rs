//! Handshake I/O: reads and writes the packets of [`super::hello`] on a stream.
//!
//! Each side reads at most [`PACKET_BYTES_MAX`] per packet and waits at most
//! [`HANDSHAKE_TIME_MAX`], so an unauthenticated connection costs a small buffer for a short time.
//! The first four bytes identify a misdirected Redis or HTTP client for the log.

use super::{
    Inbound, PeerIdentity,
    hello::{
        Authenticated, Challenge, Claims, Credentials, Dialing, Hello, MAGIC, Offering,
        PACKET_BYTES_MAX, PACKET_HEADER_BYTES, Packet, Proof, Refusal, looks_like,
    },
};
use simpledynamo_base::settings::address::Address;
use simpledynamo_protocol::{
    node::{
        founding::{FoundingClaim, FoundingVerdict, judge},
        incarnation::PeerRecollection,
        release::ReleaseRefusal,
    },
    ring::NodeId,
};
use std::{fmt, future::Future, io, time::Duration};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// Timeout for connecting plus the handshake, on either side. It allows round trips of 1 s: TCP, TLS
/// and the two exchanges take four, and the listener's dial-back takes three more.
pub const HANDSHAKE_TIME_MAX: Duration = Duration::from_secs(10);

/// The connection number that marks a handshake after which no messages flow: a dial-back, or the
/// announcement of a founding id.
pub const IDENTIFY_ONLY: u64 = 0;

/// Why a handshake failed. `Display` gives the log text, with advice if there is any.
#[derive(Debug)]
pub enum HandshakeError {
    Io(io::Error),
    TooSlow,
    ForeignProtocol([u8; 4]),
    TooLong(usize),
    Unreadable,
    /// The other side refused.
    Refused(Refusal),
    /// This side refused.
    Refusing(Refusal),
    /// This side refused after the [release check](simpledynamo_protocol::node::release).
    Release(ReleaseRefusal),
    /// Another process answers at the dialer's configured address. `peer` is the id that the dialer
    /// claims.
    Elsewhere {
        peer: NodeId,
        address: Address,
    },
    /// No process answers at the dialer's configured address.
    DialBackFailed {
        peer: NodeId,
        address: Address,
        why: String,
    },
}

impl From<io::Error> for HandshakeError {
    fn from(error: io::Error) -> Self {
        HandshakeError::Io(error)
    }
}

impl fmt::Display for HandshakeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            HandshakeError::Io(error) => write!(f, "{error}"),
            HandshakeError::TooSlow => {
                write!(f, "no handshake within {} ms", HANDSHAKE_TIME_MAX.as_millis())
            }
            HandshakeError::ForeignProtocol(first) => {
                write!(f, "\"{}\" looks like {}", first.escape_ascii(), looks_like(*first))
            }
            HandshakeError::TooLong(bytes) => {
                write!(f, "oversized handshake packet ({bytes} bytes)")
            }
            HandshakeError::Unreadable => {
                f.write_str("unreadable handshake packet; run the same release on both nodes")
            }
            HandshakeError::Refused(refusal) => write!(f, "refused by the other side: {refusal}"),
            HandshakeError::Refusing(refusal) => write!(f, "refused: {refusal}"),
            HandshakeError::Release(refusal) => write!(f, "refused: {refusal}"),
            HandshakeError::Elsewhere { peer, address } => write!(
                f,
                "refused: it claims to be node {peer}, but another process answers at {address}, that \
                 node's address in the local cluster.toml; if it belongs to another cluster, correct \
                 the addresses in that cluster's file"
            ),
            HandshakeError::DialBackFailed { peer, address, why } => write!(
                f,
                "refused: it claims to be node {peer}, but nothing answers at {address}, that node's \
                 address in the local cluster.toml or ring map: {why}"
            ),
        }
    }
}

pub async fn with_timeout<T>(
    part: impl Future<Output = Result<T, HandshakeError>>,
) -> Result<T, HandshakeError> {
    tokio::time::timeout(HANDSHAKE_TIME_MAX, part).await.unwrap_or(Err(HandshakeError::TooSlow))
}

/// Runs the dialer's side of the handshake. Returns the peer and the negotiated version. Refuses if
/// the peer remembers a newer state of this node. After an error the stream must be dropped.
pub async fn dial<S: AsyncRead + AsyncWrite + Unpin>(
    stream: &mut S,
    credentials: &Credentials,
    to: NodeId,
    connection: u64,
    inbound: &dyn Inbound,
) -> Result<(PeerIdentity, u16), HandshakeError> {
    let Greeted { peer, past, version, claims, own } =
        greet(stream, credentials, to, connection, |peer| inbound.claim(peer)).await?;
    // An older copy of a directory gets a new store id, for which no peer would vouch.
    let adopts = matches!(judge(claims.own, claims.theirs), FoundingVerdict::Adopt(_));
    if past != PeerRecollection::default() && adopts {
        inbound.check_claims(peer, claims).map_err(HandshakeError::Refusing)?;
    }
    if inbound.has_forgotten(peer, past) {
        let incarnation = past.incarnation;
        return refuse(stream, Refusal::Stale { incarnation, connection: 0 }).await;
    }
    write_packet(stream, &Packet::Proof(claims.own, own)).await?;
    let reply = read_packet(stream).await;
    // After any other reply, the listener may not regard this process as its peer.
    if let Ok(Packet::Ready) | Err(HandshakeError::Refused(Refusal::OtherFounding)) = reply {
        inbound.check_claims(peer, claims).map_err(HandshakeError::Refusing)?;
    }
    match reply? {
        Packet::Ready => Ok((peer, version)),
        _ => refuse(stream, Refusal::OutOfTurn).await,
    }
}

/// Identifies the listener without completing the handshake. The listener sees an early close.
pub async fn identify<S: AsyncRead + AsyncWrite + Unpin>(
    stream: &mut S,
    credentials: &Credentials,
    to: NodeId,
) -> Result<PeerIdentity, HandshakeError> {
    Ok(greet(stream, credentials, to, IDENTIFY_ONLY, |_| FoundingClaim::default()).await?.peer)
}

/// What the dialer knows once it has authenticated the listener.
struct Greeted {
    peer: PeerIdentity,
    past: PeerRecollection,
    version: u16,
    claims: Claims,
    /// The dialer's proof, not yet sent.
    own: Proof,
}

/// Runs the dialer's side of the handshake, and stops before sending the dialer's proof.
async fn greet<S: AsyncRead + AsyncWrite + Unpin>(
    stream: &mut S,
    credentials: &Credentials,
    to: NodeId,
    connection: u64,
    claim_for: impl FnOnce(PeerIdentity) -> FoundingClaim,
) -> Result<Greeted, HandshakeError> {
    let dialing = Dialing::begin(credentials, to, connection, challenge()?);
    write_packet(stream, &Packet::Hello(dialing.hello)).await?;
    let Packet::Offer(offer, past, theirs, proof) = read_packet(stream).await? else {
        return refuse(stream, Refusal::OutOfTurn).await;
    };
    let listener = PeerIdentity { id: to, store: offer.store, incarnation: offer.incarnation };
    let claims = Claims { own: claim_for(listener), theirs };
    match dialing.answer(&offer, past, claims, &proof) {
        Ok((own, peer)) => Ok(Greeted { peer, past, version: offer.version, claims, own }),
        Err(refusal) => refuse(stream, refusal).await,
    }
}

/// Runs the listener's side up to the dialer's proof. The caller finishes with [`welcome`] or
/// [`refuse`].
///
/// `remembers` returns the dialer's recorded past and the claim for it, or `None` for a node that
/// is not configured. After an error the stream must be dropped.
pub async fn accept_hello<S: AsyncRead + AsyncWrite + Unpin>(
    stream: &mut S,
    credentials: &Credentials,
    remembers: impl AsyncFnOnce(&Hello) -> Option<(PeerRecollection, FoundingClaim)>,
) -> Result<Authenticated, HandshakeError> {
    let Packet::Hello(hello) = read_packet(stream).await? else {
        return refuse(stream, Refusal::OutOfTurn).await;
    };
    let known = remembers(&hello).await;
    match offer(stream, credentials, hello, known).await? {
        Ok(dialer) => Ok(dialer),
        Err(refusal) => refuse(stream, refusal).await,
    }
}

async fn offer<S: AsyncRead + AsyncWrite + Unpin>(
    stream: &mut S,
    credentials: &Credentials,
    hello: Hello,
    known: Option<(PeerRecollection, FoundingClaim)>,
) -> Result<Result<Authenticated, Refusal>, HandshakeError> {
    let offering = match Offering::begin(credentials, hello, challenge()?, known) {
        Ok(offering) => offering,
        Err(refusal) => return Ok(Err(refusal)),
    };
    write_packet(stream, &offering.packet()).await?;
    match read_packet(stream).await? {
        Packet::Proof(claim, proof) => Ok(offering.check(claim, &proof)),
        _ => Ok(Err(Refusal::OutOfTurn)),
    }
}

/// Completes the handshake: the dialer may now send messages.
pub async fn welcome<S: AsyncWrite + Unpin>(stream: &mut S) -> Result<(), HandshakeError> {
    write_packet(stream, &Packet::Ready).await
}

/// Sends the refusal and closes the stream. Always returns [`HandshakeError::Refusing`].
pub async fn refuse<S: AsyncWrite + Unpin, T>(
    stream: &mut S,
    refusal: Refusal,
) -> Result<T, HandshakeError> {
    // Best effort: the connection is refused whether or not the other side learns why.
    if write_packet(stream, &Packet::Refused(refusal)).await.is_ok() {
        stream.shutdown().await.ok();
    }
    Err(HandshakeError::Refusing(refusal))
}

/// Uses the operating system's RNG, because a challenge must be unpredictable.
fn challenge() -> io::Result<Challenge> {
    let mut challenge = [0; 32];
    getrandom::fill(&mut challenge).map_err(io::Error::other)?;
    Ok(challenge)
}

async fn write_packet<S: AsyncWrite + Unpin>(
    stream: &mut S,
    packet: &Packet,
) -> Result<(), HandshakeError> {
    let body = postcard::to_vec(packet).map_err(|_| HandshakeError::Unreadable)?;
    let length = u16::try_from(body.len()).map_err(|_| HandshakeError::TooLong(body.len()))?;
    let mut bytes = Vec::with_capacity(PACKET_HEADER_BYTES + body.len());
    bytes.extend_from_slice(&MAGIC);
    bytes.extend_from_slice(&length.to_le_bytes());
    bytes.extend_from_slice(&body);
    stream.write_all(&bytes).await?;
    Ok(stream.flush().await?)
}

/// Reads one packet. A refusal becomes an error.
async fn read_packet<S: AsyncRead + Unpin>(stream: &mut S) -> Result<Packet, HandshakeError> {
    let mut first = [0; 4];
    stream.read_exact(&mut first).await?;
    if first != MAGIC {
        return Err(HandshakeError::ForeignProtocol(first));
    }
    let length = usize::from(stream.read_u16_le().await?);
    let mut body = [0; PACKET_BYTES_MAX];
    let body = body.get_mut(..length).ok_or(HandshakeError::TooLong(length))?;
    stream.read_exact(body).await?;
    match postcard::take_from_bytes(body) {
        Ok((Packet::Refused(refusal), [])) => Err(HandshakeError::Refused(refusal)),
        Ok((packet, [])) => Ok(packet),
        _ => Err(HandshakeError::Unreadable),
    }
}

#[cfg(test)]
mod tests {
    use super::{super::hello::Offer, *};
    use futures::executor::block_on;
    use simpledynamo_protocol::node::founding::Founding;

    fn hex(bytes: &[u8]) -> String {
        bytes.iter().map(|byte| format!("{byte:02x}")).collect()
    }

    fn written(packet: &Packet) -> Vec<u8> {
        let mut bytes = Vec::new();
        block_on(write_packet(&mut bytes, packet)).unwrap();
        bytes
    }

    fn hello() -> Hello {
        Hello {
            version_min: 1,
            version_max: 2,
            cluster_id: 0x0123_4567_89ab_cdef,
            from: NodeId(5554),
            to: NodeId(5556),
            incarnation: 7,
            store: u64::MAX,
            connection: 3,
            challenge: [0xcc; 32],
        }
    }

    #[test]
    fn packets_have_golden_bytes() {
        let c32 = "cc".repeat(32);
        let offer = Offer {
            version: 1,
            from: NodeId(5556),
            incarnation: 7,
            store: u64::MAX,
            challenge: [0xcc; 32],
        };
        let claim = FoundingClaim {
            founding: Founding::Id(9),
            knows_store: true,
            loss_notice: Some(4),
            ..FoundingClaim::default()
        };
        let golden = [
            (
                Packet::Proof(claim, [0xcc; 32]),
                format!("5344594e2c00070209010104000000000000{c32}"),
            ),
            (
                Packet::Offer(offer, PeerRecollection::default(), claim, [0xcc; 32]),
                format!(
                    "5344594e5d000601b42b07ffffffffffffffffff01{c32}0000000209010104000000000000{c32}"
                ),
            ),
            (Packet::Refused(Refusal::OtherFounding), "5344594e02000407".into()),
            (Packet::Refused(Refusal::Restarting), "5344594e02000408".into()),
            (
                Packet::Hello(hello()),
                format!(
                    "5344594e3c00000102ef9bafcdf8acd19101b22bb42b07ffffffffffffffffff0103{c32}"
                ),
            ),
            (Packet::Ready, "5344594e010003".into()),
            (Packet::Refused(Refusal::Version { min: 1, max: 2 }), "5344594e040004000102".into()),
            (Packet::Refused(Refusal::WrongCluster), "5344594e02000401".into()),
            (Packet::Refused(Refusal::WrongNode { is: NodeId(1) }), "5344594e0300040201".into()),
            (Packet::Refused(Refusal::UnknownNode), "5344594e02000403".into()),
            (Packet::Refused(Refusal::BadProof), "5344594e02000404".into()),
            (
                Packet::Refused(Refusal::Stale { incarnation: 8, connection: 9 }),
                "5344594e040004050809".into(),
            ),
            (Packet::Refused(Refusal::OutOfTurn), "5344594e02000406".into()),
        ];
        for (packet, expected) in golden {
            assert_eq!(hex(&written(&packet)), expected, "{packet:?}");
        }
    }

    #[test]
    fn the_largest_packet_fits() {
        let most = u64::MAX;
        let largest = Hello {
            version_min: u16::MAX,
            version_max: u16::MAX,
            cluster_id: most,
            from: NodeId(u32::MAX),
            to: NodeId(u32::MAX),
            incarnation: most,
            store: most,
            connection: most,
            challenge: [0xff; 32],
        };
        assert!(written(&Packet::Hello(largest)).len() <= PACKET_HEADER_BYTES + PACKET_BYTES_MAX);
        let Hello { from, challenge, .. } = largest;
        let offer = Offer { version: u16::MAX, from, incarnation: most, store: most, challenge };
        let past = PeerRecollection { incarnation: most, commits: most, replaced: true };
        let claim = FoundingClaim {
            founding: Founding::Id(most),
            knows_store: true,
            loss_notice: Some(most),
            relayed: [Some((from, most)); _],
        };
        let offer = Packet::Offer(offer, past, claim, challenge);
        assert!(written(&offer).len() <= PACKET_HEADER_BYTES + PACKET_BYTES_MAX);
    }

    #[test]
    fn garbage_is_rejected_without_reading_past_one_packet() {
        let read = |bytes: &[u8]| {
            let mut rest = bytes;
            let result = block_on(read_packet(&mut rest));
            (result, rest.len())
        };
        assert!(matches!(read(b"*1\r\nPING").0, Err(HandshakeError::ForeignProtocol([b'*', ..]))));
        let (long, left) = read(b"SDYN\xff\xff and much more");
        assert!(matches!(long, Err(HandshakeError::TooLong(65_535))));
        assert_eq!(left, b" and much more".len());
        assert!(matches!(read(b"SDYN\x01\x00\x7f").0, Err(HandshakeError::Unreadable)));
        assert!(matches!(read(b"SDYN\x02\x00\x03\x00").0, Err(HandshakeError::Unreadable)));
        assert!(matches!(read(b"SDYN\x01").0, Err(HandshakeError::Io(_))));
        let refused = read(b"SDYN\x02\x00\x04\x04").0;
        assert!(matches!(refused, Err(HandshakeError::Refused(Refusal::BadProof))));
    }
}
