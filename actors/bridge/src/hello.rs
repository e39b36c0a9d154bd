//! Peer handshake: mutual challenge-response authentication and version negotiation. Does no I/O.
//!
//! ```text
//! dialer                                   listener
//!   Hello { versions, cluster, from, to, incarnation, store, connection, challenge } →
//!   ← Offer { version, from, incarnation, store, challenge, past, claim, proof }
//!   claim, proof →
//!   ← Ready                                 messages flow from dialer to listener only
//! ```
//!
//! `past` is what the listener has recorded about the dialer's earlier incarnations. A dialer whose
//! data directory is older than that aborts ([`simpledynamo_protocol::node::incarnation`]). The claims
//! name each side's [founding](simpledynamo_protocol::node::founding).
//!
//! A proof is the HMAC-SHA256 (RFC 2104) of a role label and the transcript, keyed with the cluster
//! secret. The secret is never sent. The two challenges prevent replay, the labels prevent
//! reflection, and the transcript prevents a downgrade or a changed id. Without a secret the key is
//! empty, and the proof only detects corruption. With several secrets, the listener picks one and
//! the dialer uses the same.
//!
//! Each packet is `"SDYN"`, its length (u16 LE) and a [`Packet`] in postcard. This envelope and the
//! layouts of [`Hello`] and [`Refusal`] never change, so that every version can read them. New
//! fields must come after the version negotiation.
//!
//! Caveats. Only the handshake is authenticated: frames are neither encrypted nor signed here, so
//! an untrusted network needs `[tls]`. Any dialer receives one proof and can guess the secret
//! offline: use a long random secret.

use super::PeerIdentity;
use hmac::{Hmac, KeyInit, Mac};
use serde::{Deserialize, Serialize};
use sha2::Sha256;
use simpledynamo_protocol::{
    node::{founding::FoundingClaim, incarnation::PeerRecollection, release::UpgradeAdvice},
    ring::NodeId,
};
use std::{cell::RefCell, fmt};

/// The first four bytes of every packet. No client protocol starts with them.
pub const MAGIC: [u8; 4] = *b"SDYN";
/// The version of the previous release. Older ones have it too, so its peers need a
/// [release check](simpledynamo_protocol::node::release).
pub const VERSION_MIN: u16 = 6;
/// This release's version. Its packets and frames are those of [`VERSION_MIN`].
pub const VERSION_MAX: u16 = 7;
/// Limit on a packet's body, and so on the memory of an unauthenticated connection. The largest
/// offer takes about 230 bytes.
pub const PACKET_BYTES_MAX: usize = 256;
/// Bytes before a packet's body: magic and length.
pub const PACKET_HEADER_BYTES: usize = 6;

/// The bit of [`Hello::connection`] that says that the dialer's ring has changed. The numbers of an
/// incarnation still grow, because a ring never returns to its first map.
pub const RING_HAS_CHANGED: u64 = 1 << 62;

/// Random bytes, fresh for each connection.
pub type Challenge = [u8; 32];

/// The dialer's first packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    pub version_min: u16,
    pub version_max: u16,
    /// Hash of the node ids, the replication strategy and the quorums.
    pub cluster_id: u64,
    pub from: NodeId,
    pub to: NodeId,
    pub incarnation: u64,
    /// The id of the dialer's store.
    pub store: u64,
    /// The number of this connection among the incarnation's connections to the listener. A larger
    /// number supersedes a smaller one.
    pub connection: u64,
    pub challenge: Challenge,
}

/// The listener's answer to a [`Hello`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Offer {
    /// The negotiated version.
    pub version: u16,
    pub from: NodeId,
    pub incarnation: u64,
    pub store: u64,
    pub challenge: Challenge,
}

/// An HMAC-SHA256.
pub type Proof = [u8; 32];

// Variants are sent by position, so the reserved ones keep their places.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Packet {
    /// From the dialer.
    Hello(Hello),
    Reserved1,
    Reserved2,
    /// From the listener: the dialer may send messages.
    Ready,
    /// From either side, which then closes the connection.
    Refused(Refusal),
    Reserved5,
    /// From the listener.
    Offer(Offer, PeerRecollection, FoundingClaim, Proof),
    /// From the dialer.
    Proof(FoundingClaim, Proof),
}

/// The claims of one handshake.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Claims {
    pub own: FoundingClaim,
    pub theirs: FoundingClaim,
}

/// Why a peer is refused. `Display` gives the log text, with advice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Refusal {
    /// No common version. The refusing side supports `min..=max`.
    Version {
        min: u16,
        max: u16,
    },
    WrongCluster,
    /// The listener is not the node that the dialer wanted.
    WrongNode {
        is: NodeId,
    },
    /// The dialer is not in the listener's configuration.
    UnknownNode,
    BadProof,
    /// The refusing side already knows a newer incarnation or connection, which the fields name.
    Stale {
        incarnation: u64,
        connection: u64,
    },
    OutOfTurn,
    OtherFounding,
    Restarting,
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Refusal::Version { min, max } => write!(
                f,
                "no common protocol version (one side supports {min} to {max}); {UpgradeAdvice}"
            ),
            Refusal::WrongCluster => f.write_str(
                "the clusters differ; make node ids, replication, placement, groups, replicas, quorums and, \
                 with slots, zones and weights the same in both cluster.toml files",
            ),
            Refusal::WrongNode { is } => write!(
                f,
                "node {is} answers at this address; correct the `peer` addresses in cluster.toml"
            ),
            Refusal::UnknownNode => f.write_str(
                "the connecting node is not in the listener's cluster.toml or ring map, or does not \
                 answer at the address that they give; a new or moved node must start with --join, a \
                 removed one must be stopped, and a listener that has lost its directory needs a \
                 current cluster.toml",
            ),
            Refusal::BadProof => {
                f.write_str("the secrets differ; set the same `secret` on both nodes")
            }
            Refusal::Stale { incarnation, connection } => write!(
                f,
                "a later life of this node is known (incarnation {incarnation}, connection \
                 {connection}); if this repeats, either two processes use the same node id (stop \
                 one), or its data directory is outdated (empty it, and the node copies its data again)"
            ),
            Refusal::OtherFounding => f.write_str(
                "the data directories belong to different foundings of this cluster, as before \
                 and after a restore; start the node with the outdated directory on an empty one",
            ),
            Refusal::Restarting => f.write_str("the refusing node is about to restart"),
            Refusal::OutOfTurn => f.write_str("unexpected handshake packet"),
        }
    }
}

/// A node's identity and secrets for handshakes.
#[derive(Clone)]
pub struct Credentials {
    pub me: PeerIdentity,
    /// Hash of the node ids, the replication strategy and the quorums.
    pub cluster_id: u64,
    /// A peer must prove that it knows one of these. Without any, the HMAC key is empty.
    pub secrets: RefCell<Vec<Vec<u8>>>,
    /// The newest version that the node offers.
    pub version_max: u16,
}

impl Credentials {
    #[must_use]
    pub fn has_secret(&self) -> bool {
        self.secrets.borrow().iter().any(|secret| !secret.is_empty())
    }

    fn keys(&self) -> Vec<ProofKey> {
        let secrets = self.secrets.borrow();
        let keys = secrets.iter().cloned().map(ProofKey);
        if secrets.is_empty() { vec![ProofKey(Vec::new())] } else { keys.collect() }
    }

    /// Picks the key for the listener's proof. The dialer may know only one of several keys, so the
    /// choice depends on its challenge and varies between attempts.
    fn key_for(&self, challenge: &Challenge) -> Option<ProofKey> {
        let keys = self.keys();
        let [first, ..] = *challenge;
        keys.get(usize::from(first) % keys.len()).cloned()
    }
}

#[derive(Clone)]
struct ProofKey(Vec<u8>);

impl ProofKey {
    fn prove(&self, role: Role, transcript: &Transcript) -> Option<Proof> {
        Some(self.transcript(role, transcript)?.finalize().into_bytes().into())
    }

    /// Verifies a proof in constant time.
    fn check(&self, role: Role, transcript: &Transcript, proof: &Proof) -> bool {
        let mac = self.transcript(role, transcript);
        mac.is_some_and(|mac| mac.verify_slice(proof).is_ok())
    }

    fn transcript(&self, role: Role, transcript: &Transcript) -> Option<Hmac<Sha256>> {
        let mut mac = Hmac::<Sha256>::new_from_slice(&self.0).ok()?;
        mac.update(role.label());
        mac.update(&postcard::to_vec(&transcript.hello).ok()?);
        mac.update(&postcard::to_vec(&transcript.offer).ok()?);
        mac.update(&postcard::to_vec(&transcript.past).ok()?);
        mac.update(&postcard::to_vec(&transcript.claim).ok()?);
        if let Role::Dialer(claim) = role {
            mac.update(&postcard::to_vec(&claim).ok()?);
        }
        Some(mac)
    }
}

/// The packets that both proofs cover.
struct Transcript {
    hello: Hello,
    offer: Offer,
    /// What the listener remembers of the dialer.
    past: PeerRecollection,
    /// The listener's claim.
    claim: FoundingClaim,
}

/// The author of a proof. The labels have equal length and the rest is self-delimiting, so the HMAC
/// input is unambiguous.
#[derive(Clone, Copy)]
enum Role {
    /// The dialer's proof also covers its own claim.
    Dialer(FoundingClaim),
    Listener,
}

impl Role {
    fn label(self) -> &'static [u8; 24] {
        match self {
            Role::Dialer(_) => b"SimpleDynamo dialer    1",
            Role::Listener => b"SimpleDynamo listener  1",
        }
    }
}

/// The dialer's state while it waits for the offer.
pub struct Dialing<'a> {
    credentials: &'a Credentials,
    pub hello: Hello,
}

impl<'a> Dialing<'a> {
    #[must_use]
    pub fn begin(
        credentials: &'a Credentials,
        to: NodeId,
        connection: u64,
        challenge: Challenge,
    ) -> Dialing<'a> {
        let hello = Hello {
            version_min: VERSION_MIN,
            version_max: credentials.version_max,
            cluster_id: credentials.cluster_id,
            from: credentials.me.id,
            to,
            incarnation: credentials.me.incarnation,
            store: credentials.me.store,
            connection,
            challenge,
        };
        Dialing { credentials, hello }
    }

    /// Verifies the listener's proof. Returns the dialer's proof and the listener's identity, or
    /// the refusal to send.
    pub fn answer(
        &self,
        offer: &Offer,
        past: PeerRecollection,
        claims: Claims,
        proof: &Proof,
    ) -> Result<(Proof, PeerIdentity), Refusal> {
        if !(VERSION_MIN..=self.hello.version_max).contains(&offer.version) {
            return Err(Refusal::Version { min: VERSION_MIN, max: self.hello.version_max });
        }
        if offer.from != self.hello.to {
            return Err(Refusal::WrongNode { is: offer.from });
        }
        let transcript =
            Transcript { hello: self.hello, offer: *offer, past, claim: claims.theirs };
        let keys = self.credentials.keys();
        let key = keys.iter().find(|key| key.check(Role::Listener, &transcript, proof));
        let own = key.ok_or(Refusal::BadProof)?.prove(Role::Dialer(claims.own), &transcript);
        let own = own.ok_or(Refusal::BadProof)?;
        let peer =
            PeerIdentity { id: offer.from, store: offer.store, incarnation: offer.incarnation };
        Ok((own, peer))
    }
}

/// The listener's state while it waits for the dialer's proof.
pub struct Offering {
    key: ProofKey,
    transcript: Transcript,
    proof: Proof,
}

impl Offering {
    /// Checks a hello, or returns the refusal to send. `known` is `None` if the dialer is not
    /// configured.
    pub fn begin(
        credentials: &Credentials,
        hello: Hello,
        challenge: Challenge,
        known: Option<(PeerRecollection, FoundingClaim)>,
    ) -> Result<Offering, Refusal> {
        let version = hello.version_max.min(credentials.version_max);
        if version < hello.version_min.max(VERSION_MIN) {
            return Err(Refusal::Version { min: VERSION_MIN, max: credentials.version_max });
        }
        if hello.cluster_id != credentials.cluster_id {
            return Err(Refusal::WrongCluster);
        }
        let me = credentials.me;
        if hello.to != me.id {
            return Err(Refusal::WrongNode { is: me.id });
        }
        let (past, claim) = known.filter(|_| hello.from != me.id).ok_or(Refusal::UnknownNode)?;
        let offer =
            Offer { version, from: me.id, incarnation: me.incarnation, store: me.store, challenge };
        let transcript = Transcript { hello, offer, past, claim };
        let key = credentials.key_for(&hello.challenge).ok_or(Refusal::BadProof)?;
        let proof = key.prove(Role::Listener, &transcript).ok_or(Refusal::BadProof)?;
        Ok(Offering { key, transcript, proof })
    }

    #[must_use]
    pub fn packet(&self) -> Packet {
        let Transcript { offer, past, claim, .. } = self.transcript;
        Packet::Offer(offer, past, claim, self.proof)
    }

    /// Verifies the dialer's proof, or returns the refusal to send.
    pub fn check(&self, claim: FoundingClaim, proof: &Proof) -> Result<Authenticated, Refusal> {
        if !self.key.check(Role::Dialer(claim), &self.transcript, proof) {
            return Err(Refusal::BadProof);
        }
        let Hello { from, store, incarnation, connection, .. } = self.transcript.hello;
        Ok(Authenticated {
            peer: PeerIdentity { id: from, store, incarnation },
            connection,
            version: self.transcript.offer.version,
            claims: Claims { own: self.transcript.claim, theirs: claim },
        })
    }
}

/// A dialer whose proof is valid.
#[derive(Debug, PartialEq, Eq)]
pub struct Authenticated {
    pub peer: PeerIdentity,
    pub connection: u64,
    pub version: u16,
    pub claims: Claims,
}

/// Guesses the protocol of a misdirected connection from its first bytes, for the log.
#[must_use]
pub fn looks_like(first: [u8; 4]) -> &'static str {
    match &first {
        b"*1\r\n" | b"*2\r\n" | b"*3\r\n" | b"PING" | b"AUTH" | b"HELL" | b"INFO" => {
            "the Redis protocol; clients belong on the `client` port"
        }
        b"GET " | b"POST" | b"HEAD" | b"PUT " | b"OPTI" | b"PRI " => {
            "HTTP; browsers and probes belong on the `http` port"
        }
        [0x16, 0x03, ..] => {
            "TLS, and this node does not encrypt; give both nodes the same `[tls]` section"
        }
        _ => "an unknown protocol; the `peer` port is for nodes only",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use simpledynamo_protocol::node::founding::Founding;

    const CLAIM: FoundingClaim = FoundingClaim {
        founding: Founding::Unknown,
        knows_store: false,
        loss_notice: None,
        relayed: [None; 6],
    };
    const CLAIMS: Claims = Claims { own: CLAIM, theirs: CLAIM };

    fn node(id: u32, secret: &str) -> Credentials {
        Credentials {
            me: PeerIdentity { id: NodeId(id), store: u64::from(id) * 10, incarnation: 3 },
            cluster_id: 77,
            secrets: RefCell::new(vec![secret.into()]),
            version_max: VERSION_MAX,
        }
    }

    /// Returns what the listener remembers of nodes 1 and 2, and `None` for any other dialer.
    fn remembers(hello: &Hello) -> Option<(PeerRecollection, FoundingClaim)> {
        let past = PeerRecollection { incarnation: 300, commits: 7, replaced: true };
        [1, 2].contains(&hello.from.0).then_some((past, CLAIM))
    }

    /// Runs a whole handshake. `change` may tamper with the offer in transit.
    fn exchange(
        dialer: &Credentials,
        listener: &Credentials,
        to: u32,
        change: impl Fn(&mut Offer, &mut PeerRecollection, &mut Proof),
    ) -> Result<(PeerIdentity, PeerIdentity), Refusal> {
        let dialing = Dialing::begin(dialer, NodeId(to), 9, [1; 32]);
        let offering =
            Offering::begin(listener, dialing.hello, [2; 32], remembers(&dialing.hello))?;
        let Transcript { mut offer, mut past, .. } = offering.transcript;
        let mut proof = offering.proof;
        change(&mut offer, &mut past, &mut proof);
        let (own, listener) = dialing.answer(&offer, past, CLAIMS, &proof)?;
        let dialed = offering.check(CLAIM, &own)?;
        assert_eq!(dialed.connection, 9);
        Ok((dialed.peer, listener))
    }

    #[test]
    fn both_sides_learn_the_peer_identity() {
        for secret in ["", "s", "a long secret"] {
            let (a, b) = (node(1, secret), node(2, secret));
            assert_eq!(exchange(&a, &b, 2, |_, _, _| ()), Ok((a.me, b.me)));
        }
    }

    #[test]
    fn wrong_secret_cluster_or_node_is_refused() {
        let (a, b) = (node(1, "x"), node(2, "x"));
        assert_eq!(exchange(&a, &node(2, "y"), 2, |_, _, _| ()), Err(Refusal::BadProof));
        assert_eq!(exchange(&a, &node(2, ""), 2, |_, _, _| ()), Err(Refusal::BadProof));
        let other = Credentials { cluster_id: 78, ..b.clone() };
        assert_eq!(exchange(&a, &other, 2, |_, _, _| ()), Err(Refusal::WrongCluster));
        let elsewhere = Refusal::WrongNode { is: NodeId(2) };
        assert_eq!(exchange(&a, &b, 1, |_, _, _| ()), Err(elsewhere));
        assert_eq!(exchange(&node(7, "x"), &b, 2, |_, _, _| ()), Err(Refusal::UnknownNode));
        assert_eq!(exchange(&node(2, "x"), &b, 2, |_, _, _| ()), Err(Refusal::UnknownNode));
    }

    #[test]
    fn the_proof_covers_every_field_of_the_offer() {
        let (a, b) = (node(1, "x"), node(2, "x"));
        let spoilers: [fn(&mut Offer, &mut PeerRecollection, &mut Proof); 7] = [
            |offer, _, _| offer.incarnation += 1,
            |offer, _, _| offer.store += 1,
            |offer, _, _| offer.challenge[31] ^= 1,
            |_, past, _| past.incarnation += 1,
            |_, past, _| past.commits += 1,
            |_, past, _| past.replaced = false,
            |_, _, proof| proof[0] ^= 1,
        ];
        for spoil in spoilers {
            assert_eq!(exchange(&a, &b, 2, spoil), Err(Refusal::BadProof));
        }
        let version = Refusal::Version { min: 6, max: 7 };
        assert_eq!(exchange(&a, &b, 2, |offer, _, _| offer.version = 8), Err(version));
        let older = exchange(&a, &b, 2, |offer, _, _| offer.version = 6);
        assert_eq!(older, Err(Refusal::BadProof), "a downgrade is detected");
        let other = Refusal::WrongNode { is: NodeId(5) };
        assert_eq!(exchange(&a, &b, 2, |offer, _, _| offer.from = NodeId(5)), Err(other));
    }

    #[test]
    fn reflected_and_replayed_proofs_fail() {
        let (a, b) = (node(1, "x"), node(2, "x"));
        let dialing = Dialing::begin(&a, NodeId(2), 1, [1; 32]);
        let offering =
            Offering::begin(&b, dialing.hello, [2; 32], remembers(&dialing.hello)).unwrap();
        assert_eq!(
            offering.check(CLAIM, &offering.proof),
            Err(Refusal::BadProof),
            "a reflected proof"
        );

        let Transcript { offer, past, .. } = offering.transcript;
        let (proof, _) = dialing.answer(&offer, past, CLAIMS, &offering.proof).unwrap();
        let forged = Claims { theirs: FoundingClaim::default(), ..CLAIMS };
        assert_eq!(dialing.answer(&offer, past, forged, &offering.proof), Err(Refusal::BadProof));
        assert_eq!(offering.check(forged.theirs, &proof), Err(Refusal::BadProof));
        assert!(offering.check(CLAIM, &proof).is_ok());
        let again = Offering::begin(&b, dialing.hello, [3; 32], remembers(&dialing.hello)).unwrap();
        assert_eq!(again.check(CLAIM, &proof), Err(Refusal::BadProof), "a replayed proof");
        let later = Hello { connection: 2, ..dialing.hello };
        let later = Offering::begin(&b, later, [2; 32], remembers(&later)).unwrap();
        assert_eq!(later.check(CLAIM, &proof), Err(Refusal::BadProof), "a changed hello");
    }

    /// The expected values come from Python's `hmac`. The dialer is of the previous release.
    #[test]
    fn proofs_match_the_test_vectors() {
        let hex = |proof: &Proof| proof.iter().map(|b| format!("{b:02x}")).collect::<String>();
        let (a, b) = (node(1, "x"), node(2, "x"));
        let mut dialing = Dialing::begin(&a, NodeId(2), 9, [1; 32]);
        dialing.hello = Hello { version_min: 1, version_max: 6, ..dialing.hello };
        let offering =
            Offering::begin(&b, dialing.hello, [2; 32], remembers(&dialing.hello)).unwrap();
        let Transcript { offer, past, .. } = offering.transcript;
        let (own, _) = dialing.answer(&offer, past, CLAIMS, &offering.proof).unwrap();
        let expected = [
            "e375a6cb2f003e53d0ed7126b34c5f1762a03304ecb099c45bf7ff6fdef3991b",
            "c7ce670ca8c60ba73d26a0b8fdabd2f97dc88d9fda9854453433383b49594bdf",
        ];
        assert_eq!([hex(&offering.proof), hex(&own)], expected);
    }

    #[test]
    fn versions_must_overlap() {
        let (a, b) = (node(1, ""), node(2, ""));
        let hello = Dialing::begin(&a, NodeId(2), 1, [1; 32]).hello;
        let offered = |min, max| {
            let hello = Hello { version_min: min, version_max: max, ..hello };
            Offering::begin(&b, hello, [2; 32], remembers(&hello))
                .map(|offering| offering.transcript.offer.version)
        };
        let none = Err(Refusal::Version { min: 6, max: 7 });
        assert_eq!(offered(1, 6), Ok(6));
        assert_eq!(offered(0, 9), Ok(7));
        assert_eq!(offered(1, 5), none);
        assert_eq!(offered(8, 9), none);
        assert_eq!(offered(7, 6), none, "an empty range");
    }

    #[test]
    fn foreign_protocols_are_recognized() {
        assert!(looks_like(*b"*1\r\n").contains("client"));
        assert!(looks_like(*b"GET ").contains("http"));
        assert!(looks_like([0x16, 3, 1, 2]).contains("TLS"));
        assert!(looks_like([0; 4]).contains("nodes only"));
    }
}
