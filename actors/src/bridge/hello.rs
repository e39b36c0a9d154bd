//! The hello: who is at the other end, proved, before any message counts. No input or output here.
//!
//! ```text
//! dialer                                   listener
//!   Hello { versions, cluster, from, to, incarnation, store, connection, challenge } →
//!   ← Offer { version, from, incarnation, store, challenge, past, proof }
//!   Proof →
//!   ← Ready                                 messages flow from dialer to listener only
//! ```
//!
//! The `past` is what the listener remembers of the dialer's former lives. A dialer whose data directory has forgotten
//! one of them refuses to go on ([`simpledynamo_protocol::node::incarnation`]).
//!
//! A proof is the HMAC-SHA256 (RFC 2104), keyed with the cluster's secret, of a label for the role
//! and of everything both have said. So the secret is never sent; a proof of another conversation
//! does not fit, because both challenges are in it; the other side's own proof, reflected, does not
//! fit, because the labels differ; and nobody can bargain the version down or change an id on the
//! way. Without a secret the key is empty and the same flow proves only that nothing was damaged. Where there are several
//! secrets, the listener's proof takes one of them, and the dialer's the same.
//!
//! Each packet is `"SDYN"`, its length (u16 LE) and a [`Packet`] in postcard. The layout of
//! [`Hello`], [`Refusal`] and of this envelope never changes: they are what a peer of any version can
//! read. What a later version wants to add comes after the version has been agreed.
//!
//! Caveats. The proof is about the moment the connection opens: frames are neither encrypted nor
//! signed here. On a network on which someone may alter packets the ring needs the table `[tls]`.
//! Whoever can dial gets one proof to guess the secret against at home: use a long random one.

use super::PeerIdentity;
use hmac::{Hmac, KeyInit, Mac};
use serde::{Deserialize, Serialize};
use sha2::Sha256;
use simpledynamo_protocol::{node::incarnation::Past, ring::NodeId};
use std::{cell::RefCell, fmt};

/// The first four bytes of every packet; no other protocol that might ring here begins so.
pub const MAGIC: [u8; 4] = *b"SDYN";
/// The oldest version this build speaks.
pub const VERSION_MIN: u16 = 1;
/// The newest version this build speaks.
pub const VERSION_MAX: u16 = VERSION_PAST;
/// From this version on a frame may carry a [trace](crate::flow::Trace).
pub const VERSION_TRACES: u16 = 2;
/// From this version on the listener says what it remembers of the dialer.
pub const VERSION_PAST: u16 = 3;
/// Largest body of a packet, bytes: a hello of the largest numbers takes about 100. A stranger can
/// make us keep no more than this.
pub const PACKET_BYTES_MAX: usize = 256;
/// Bytes before a packet's body: magic and length.
pub const PACKET_HEADER_BYTES: usize = 6;

/// 32 bytes nobody could foresee, fresh for each connection.
pub type Challenge = [u8; 32];

/// The dialer introduces itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    /// The oldest version it speaks.
    pub version_min: u16,
    /// The newest version it speaks.
    pub version_max: u16,
    /// Digest of ids, strategy and quorums.
    pub cluster_id: u64,
    /// Who dials.
    pub from: NodeId,
    /// Whom it means to reach.
    pub to: NodeId,
    /// The dialer's start count, durable.
    pub incarnation: u64,
    /// The dialer's store.
    pub store: u64,
    /// Counts the dialer's connections to this peer in this life; a larger one supersedes.
    pub connection: u64,
    /// For the listener's proof.
    pub challenge: Challenge,
}

/// The listener's side of the bargain.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Offer {
    /// The version both speak.
    pub version: u16,
    /// Who listens.
    pub from: NodeId,
    /// Its start count, durable.
    pub incarnation: u64,
    /// Its store.
    pub store: u64,
    /// For the dialer's proof.
    pub challenge: Challenge,
}

/// An HMAC-SHA256.
pub type Proof = [u8; 32];

/// Everything that is said before messages flow.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Packet {
    /// Dialer, first.
    Hello(Hello),
    /// Listener: its offer and its proof.
    HelloBack(Offer, Proof),
    /// Dialer: its proof.
    Proof(Proof),
    /// Listener: messages may flow.
    Ready,
    /// Either: no, and the connection is closed.
    Refused(Refusal),
    /// Listener, from [`VERSION_PAST`] on: its offer, what it remembers of the dialer, its proof.
    Remembered(Offer, Past, Proof),
}

/// Why a peer is refused. `Display` says it for the log, the mend included.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Refusal {
    /// No version that both speak.
    Version {
        /// The oldest the refusing side speaks.
        min: u16,
        /// The newest.
        max: u16,
    },
    /// The clusters differ.
    WrongCluster,
    /// Another node was meant to be here.
    WrongNode {
        /// Who is here.
        is: NodeId,
    },
    /// The one that dials is not in the refusing side's configuration.
    UnknownNode,
    /// The proof does not fit.
    BadProof,
    /// A later life of this node, or a later connection of this life, has been here.
    Stale {
        /// The later one's incarnation.
        incarnation: u64,
        /// The later one's connection.
        connection: u64,
    },
    /// A packet that has no place here.
    OutOfTurn,
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Refusal::Version { min, max } => write!(
                f,
                "no common protocol version (one side speaks {min} to {max}); \
                 bring both nodes to releases that overlap"
            ),
            Refusal::WrongCluster => f.write_str(
                "the clusters differ; make node ids, replication, replicas and quorums \
                 the same in both cluster.toml",
            ),
            Refusal::WrongNode { is } => write!(
                f,
                "node {is} answers at this address; correct `peer` of the two nodes in cluster.toml"
            ),
            Refusal::UnknownNode => f.write_str(
                "the dialing node is not in the other's cluster.toml; add it there or stop it",
            ),
            Refusal::BadProof => {
                f.write_str("the secrets differ; set the same `secret` on both nodes")
            }
            Refusal::Stale { incarnation, connection } => write!(
                f,
                "a later life of this node is known, incarnation {incarnation}, connection \
                 {connection}; if this repeats, either two processes run under one id: stop one, or \
                 its data directory is an older one: empty it, and the node copies all anew"
            ),
            Refusal::OutOfTurn => f.write_str("a packet out of turn; update the older node"),
        }
    }
}

/// What a node brings into every hello.
#[derive(Clone)]
pub struct Credentials {
    /// This node.
    pub me: PeerIdentity,
    /// Digest of ids, strategy and quorums.
    pub cluster_id: u64,
    /// The keys of the proofs: a peer may know any of them. Without one the key is empty.
    pub secrets: RefCell<Vec<Vec<u8>>>,
}

impl Credentials {
    /// Whether a proof proves anything.
    #[must_use]
    pub fn has_secret(&self) -> bool {
        self.secrets.borrow().iter().any(|secret| !secret.is_empty())
    }

    fn keys(&self) -> Vec<ProofKey> {
        let secrets = self.secrets.borrow();
        let keys = secrets.iter().cloned().map(ProofKey);
        if secrets.is_empty() { vec![ProofKey(Vec::new())] } else { keys.collect() }
    }

    /// The key with which a listener proves itself. The dialer may know only one of several keys. Its challenge is
    /// another one with each attempt, and so is the key.
    fn key_for(&self, challenge: &Challenge) -> Option<ProofKey> {
        let keys = self.keys();
        let [first, ..] = *challenge;
        keys.get(usize::from(first) % keys.len()).cloned()
    }
}

/// A key of the proofs.
#[derive(Clone)]
struct ProofKey(Vec<u8>);

impl ProofKey {
    fn prove(&self, role: Role, said: &Said) -> Option<Proof> {
        Some(self.transcript(role, said)?.finalize().into_bytes().into())
    }

    /// In constant time.
    fn check(&self, role: Role, said: &Said, proof: &Proof) -> bool {
        let mac = self.transcript(role, said);
        mac.is_some_and(|mac| mac.verify_slice(proof).is_ok())
    }

    fn transcript(&self, role: Role, said: &Said) -> Option<Hmac<Sha256>> {
        let mut mac = Hmac::<Sha256>::new_from_slice(&self.0).ok()?;
        mac.update(role.label());
        mac.update(&postcard::to_stdvec(&said.hello).ok()?);
        mac.update(&postcard::to_stdvec(&said.offer).ok()?);
        if said.offer.version >= VERSION_PAST {
            mac.update(&postcard::to_stdvec(&said.past).ok()?);
        }
        Some(mac)
    }
}

/// Everything that both sides have said before their proofs.
struct Said {
    hello: Hello,
    offer: Offer,
    /// Default where the version has none.
    past: Past,
}

/// Whose proof it is; the labels have one length, and what follows them delimits itself.
#[derive(Clone, Copy)]
enum Role {
    Dialer,
    Listener,
}

impl Role {
    fn label(self) -> &'static [u8; 24] {
        match self {
            Role::Dialer => b"SimpleDynamo dialer    1",
            Role::Listener => b"SimpleDynamo listener  1",
        }
    }
}

/// The dialer's half: it has sent `hello` and waits for the offer.
pub struct Dialing<'a> {
    credentials: &'a Credentials,
    /// To be sent first.
    pub hello: Hello,
}

impl<'a> Dialing<'a> {
    /// Begins connection number `connection` of this life towards `to`.
    #[must_use]
    pub fn begin(
        credentials: &'a Credentials,
        to: NodeId,
        connection: u64,
        challenge: Challenge,
    ) -> Dialing<'a> {
        let hello = Hello {
            version_min: VERSION_MIN,
            version_max: VERSION_MAX,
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

    /// Takes the listener's offer and what it remembers; gives the dialer's proof and who listens.
    ///
    /// # Errors
    /// The refusal to send back.
    pub fn answer(
        &self,
        offer: &Offer,
        past: Past,
        proof: &Proof,
    ) -> Result<(Proof, PeerIdentity), Refusal> {
        if !(VERSION_MIN..=VERSION_MAX).contains(&offer.version) {
            return Err(Refusal::Version { min: VERSION_MIN, max: VERSION_MAX });
        }
        if offer.from != self.hello.to {
            return Err(Refusal::WrongNode { is: offer.from });
        }
        let said = Said { hello: self.hello, offer: *offer, past };
        let keys = self.credentials.keys();
        let key = keys.iter().find(|key| key.check(Role::Listener, &said, proof));
        let own = key.ok_or(Refusal::BadProof)?.prove(Role::Dialer, &said);
        let own = own.ok_or(Refusal::BadProof)?;
        let peer =
            PeerIdentity { id: offer.from, store: offer.store, incarnation: offer.incarnation };
        Ok((own, peer))
    }
}

/// The listener's half: it has made its offer and waits for the dialer's proof.
pub struct Offering {
    key: ProofKey,
    said: Said,
    proof: Proof,
}

impl Offering {
    /// Takes a hello. `past` is what is remembered of the dialer; none for a node that is not in the configuration.
    ///
    /// # Errors
    /// The refusal to send back.
    pub fn begin(
        credentials: &Credentials,
        hello: Hello,
        challenge: Challenge,
        past: Option<Past>,
    ) -> Result<Offering, Refusal> {
        let version = hello.version_max.min(VERSION_MAX);
        if version < hello.version_min.max(VERSION_MIN) {
            return Err(Refusal::Version { min: VERSION_MIN, max: VERSION_MAX });
        }
        if hello.cluster_id != credentials.cluster_id {
            return Err(Refusal::WrongCluster);
        }
        let me = credentials.me;
        if hello.to != me.id {
            return Err(Refusal::WrongNode { is: me.id });
        }
        let past = past.filter(|_| hello.from != me.id).ok_or(Refusal::UnknownNode)?;
        let past = if version >= VERSION_PAST { past } else { Past::default() };
        let offer =
            Offer { version, from: me.id, incarnation: me.incarnation, store: me.store, challenge };
        let said = Said { hello, offer, past };
        let key = credentials.key_for(&hello.challenge).ok_or(Refusal::BadProof)?;
        let proof = key.prove(Role::Listener, &said).ok_or(Refusal::BadProof)?;
        Ok(Offering { key, said, proof })
    }

    /// What is to be sent.
    #[must_use]
    pub fn packet(&self) -> Packet {
        let Said { offer, past, .. } = self.said;
        if offer.version >= VERSION_PAST {
            Packet::Remembered(offer, past, self.proof)
        } else {
            Packet::HelloBack(offer, self.proof)
        }
    }

    /// Takes the dialer's proof; gives who it is and the number of its connection.
    ///
    /// # Errors
    /// The refusal to send back.
    pub fn check(&self, proof: &Proof) -> Result<(PeerIdentity, u64), Refusal> {
        let Hello { from, store, incarnation, connection, .. } = self.said.hello;
        if !self.key.check(Role::Dialer, &self.said, proof) {
            return Err(Refusal::BadProof);
        }
        Ok((PeerIdentity { id: from, store, incarnation }, connection))
    }
}

/// What a stranger's first bytes look like, for a log line that helps.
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
            "TLS, and this node does not encrypt; give both nodes the same table `[tls]`"
        }
        _ => "no protocol known here; the `peer` port is for nodes only",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(id: u32, secret: &str) -> Credentials {
        Credentials {
            me: PeerIdentity { id: NodeId(id), store: u64::from(id) * 10, incarnation: 3 },
            cluster_id: 77,
            secrets: RefCell::new(vec![secret.into()]),
        }
    }

    /// What a node remembers of one of the two.
    fn remembers(hello: &Hello) -> Option<Past> {
        let past = Past { incarnation: 300, commits: 7, replaced: true };
        [1, 2].contains(&hello.from.0).then_some(past)
    }

    /// Runs the whole exchange; `change` may spoil the offer on its way.
    fn exchange(
        dialer: &Credentials,
        listener: &Credentials,
        to: u32,
        change: impl Fn(&mut Offer, &mut Past, &mut Proof),
    ) -> Result<(PeerIdentity, PeerIdentity), Refusal> {
        let dialing = Dialing::begin(dialer, NodeId(to), 9, [1; 32]);
        let offering =
            Offering::begin(listener, dialing.hello, [2; 32], remembers(&dialing.hello))?;
        let Packet::Remembered(mut offer, mut past, mut proof) = offering.packet() else {
            panic!("both speak the newest version");
        };
        change(&mut offer, &mut past, &mut proof);
        let (own, listening) = dialing.answer(&offer, past, &proof)?;
        let (dialed, connection) = offering.check(&own)?;
        assert_eq!(connection, 9);
        Ok((dialed, listening))
    }

    #[test]
    fn both_learn_who_the_other_is() {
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
    fn every_field_of_the_offer_is_proved() {
        let (a, b) = (node(1, "x"), node(2, "x"));
        let spoilers: [fn(&mut Offer, &mut Past, &mut Proof); 7] = [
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
        let version = Refusal::Version { min: 1, max: 3 };
        assert_eq!(exchange(&a, &b, 2, |offer, _, _| offer.version = 4), Err(version));
        let older = exchange(&a, &b, 2, |offer, _, _| offer.version = 1);
        assert_eq!(older, Err(Refusal::BadProof), "nobody can bargain it down");
        let other = Refusal::WrongNode { is: NodeId(5) };
        assert_eq!(exchange(&a, &b, 2, |offer, _, _| offer.from = NodeId(5)), Err(other));
    }

    #[test]
    fn reflected_and_replayed_proofs_fail() {
        let (a, b) = (node(1, "x"), node(2, "x"));
        let dialing = Dialing::begin(&a, NodeId(2), 1, [1; 32]);
        let offering =
            Offering::begin(&b, dialing.hello, [2; 32], remembers(&dialing.hello)).unwrap();
        assert_eq!(offering.check(&offering.proof), Err(Refusal::BadProof), "its own proof");

        let Said { offer, past, .. } = offering.said;
        let (proof, _) = dialing.answer(&offer, past, &offering.proof).unwrap();
        assert!(offering.check(&proof).is_ok());
        let again = Offering::begin(&b, dialing.hello, [3; 32], remembers(&dialing.hello)).unwrap();
        assert_eq!(again.check(&proof), Err(Refusal::BadProof), "a proof of another conversation");
        let later = Hello { connection: 2, ..dialing.hello };
        let later = Offering::begin(&b, later, [2; 32], remembers(&later)).unwrap();
        assert_eq!(later.check(&proof), Err(Refusal::BadProof), "a changed hello");
    }

    /// Computed with another implementation (Python's hmac) over the bytes of both packets. The first two are what
    /// the first release says.
    #[test]
    fn proofs_are_the_known_answers() {
        let hex = |proof: &Proof| proof.iter().map(|b| format!("{b:02x}")).collect::<String>();
        let (a, b) = (node(1, "x"), node(2, "x"));
        let known = [
            (
                VERSION_TRACES,
                "e2dcbfbb899d630ebce469732f6b1abf7f29a1a5c7b249a678e8ccffeb536ad6",
                "31fac4434b49dce80db5e65fd5f4889b0674c53a299c8d847ff73af9c9cd3e43",
            ),
            (
                VERSION_PAST,
                "6eabc40472f5b3fcde95731fd471a92b32fa736acd48bd75a2d54ffc37614cb3",
                "ca9918303fe6f238a54e3da0086d08f1b46c8da1b25c1ef74ff9e2047d821d0c",
            ),
        ];
        for (version, listener, dialer) in known {
            let mut dialing = Dialing::begin(&a, NodeId(2), 9, [1; 32]);
            dialing.hello.version_max = version;
            let offering =
                Offering::begin(&b, dialing.hello, [2; 32], remembers(&dialing.hello)).unwrap();
            assert_eq!(hex(&offering.proof), listener);
            let Said { offer, past, .. } = offering.said;
            let (own, _) = dialing.answer(&offer, past, &offering.proof).unwrap();
            assert_eq!(hex(&own), dialer);
        }
    }

    #[test]
    fn versions_must_overlap() {
        let (a, b) = (node(1, ""), node(2, ""));
        let hello = Dialing::begin(&a, NodeId(2), 1, [1; 32]).hello;
        let offered = |min, max| {
            let hello = Hello { version_min: min, version_max: max, ..hello };
            Offering::begin(&b, hello, [2; 32], remembers(&hello))
                .map(|offering| offering.said.offer.version)
        };
        let none = Err(Refusal::Version { min: 1, max: 3 });
        assert_eq!(offered(1, 1), Ok(1));
        assert_eq!(offered(0, 9), Ok(3));
        assert_eq!(offered(2, 9), Ok(3));
        assert_eq!(offered(4, 9), none);
        assert_eq!(offered(0, 0), none);
        assert_eq!(offered(3, 1), none, "an empty range");
    }

    #[test]
    fn strangers_are_named() {
        assert!(looks_like(*b"*1\r\n").contains("client"));
        assert!(looks_like(*b"GET ").contains("http"));
        assert!(looks_like([0x16, 3, 1, 2]).contains("TLS"));
        assert!(looks_like([0; 4]).contains("nodes only"));
    }
}
