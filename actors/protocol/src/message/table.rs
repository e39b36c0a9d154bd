//! Message table: each message's tag, sender, receiver, metric label and ordering requirement.

use super::{
    Finished, RpcId,
    actor::{Actor, callers},
    anti_entropy::*,
    backup::*,
    clients::*,
    delegations::{Delegate, Delegated},
    deliveries::{Deliver, Delivered},
    leases::*,
    pages::*,
    peers::*,
    remote::*,
    request::*,
    ring::*,
    rounds::*,
};
use crate::{
    message::{
        chain::{
            Acked, Announce, Attach, Attached, ConfigRound, Confirm, Confirmed, Forward, Present,
            Survey,
        },
        status::{AskCondition, Condition},
    },
    names,
    record::{Key, Record},
};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de, ser};
use std::ops::RangeInclusive;

names! {
    /// The protocol step under which metrics count a message.
    MessageClass {
        /// Client requests and their answers.
        Request = "request",
        /// Phase 1, and refusals in any round.
        Prepare = "prepare",
        /// Phase 2, and writes in a chain.
        Accept = "accept",
        /// Queries, and confirmations of a chain's epoch.
        Read = "read",
        /// All other messages.
        Other = "other",
    }
}

/// The protocol tolerates duplication and reordering of the message.
const ANY_ORDER: bool = true;
/// The message relies on TCP's ordering. For example, a request must not be delivered again long
/// after its operation has finished.
const IN_ORDER: bool = false;

/// The trait of message structs. Generic code can use it to get the tag of a message type.
pub trait MessageKind: Into<Message> {
    /// The message's stable tag.
    const TAG: u16;
}

/// A message's sender or receiver. `Caller` stands for the actor that the RPC id names.
macro_rules! endpoint {
    ($message:ident Caller) => {
        $message.caller().map_or(Actor::Coordinator, callers::actor)
    };
    ($message:ident $actor:ident) => {
        Actor::$actor
    };
}

/// The tags whose body is preceded by its length. A decoder ignores bytes after its last field.
const LENGTH_PREFIXED: RangeInclusive<u16> = 80..=95;

fn serialize<K: MessageKind + Serialize, S: Serializer>(
    body: &K,
    to: S,
) -> Result<S::Ok, S::Error> {
    if LENGTH_PREFIXED.contains(&K::TAG) {
        let bytes = postcard::serialize_with_flavor(body, Vec::with_capacity(128));
        to.serialize_bytes(&bytes.map_err(ser::Error::custom)?)
    } else {
        body.serialize(to)
    }
}

fn deserialize<'de, K, D>(from: D) -> Result<K, D::Error>
where
    K: MessageKind + Deserialize<'de>,
    D: Deserializer<'de>,
{
    if LENGTH_PREFIXED.contains(&K::TAG) {
        postcard::from_bytes(Deserialize::deserialize(from)?).map_err(de::Error::custom)
    } else {
        K::deserialize(from)
    }
}

macro_rules! messages {
    ($($tag:literal $name:ident: $from:ident -> $to:ident, $class:ident, $order:ident;)+) => {
        /// Any message between nodes.
        #[derive(Clone, Debug, PartialEq, Eq, Hash)]
        pub enum Message {
            $(
                #[doc = concat!(stringify!($from), " → ", stringify!($to), ".")]
                $name($name),
            )+
        }

        impl Message {
            /// All tags with their message names, in ascending order.
            pub const TAGS: &'static [(u16, &'static str)] = &[$(($tag, stringify!($name)),)+];

            /// The tag of the message struct with this [path](std::any::type_name).
            #[doc(hidden)]
            #[must_use]
            pub fn tag_of_type(path: &str) -> Option<u16> {
                let types = [$(($tag, std::any::type_name::<$name>()),)+];
                types.into_iter().find(|(_, known)| *known == path).map(|(tag, _)| tag)
            }

            /// The stable tag of the message's type.
            #[must_use]
            pub fn tag(&self) -> u16 {
                match self {
                    $(Message::$name(_) => $tag,)+
                }
            }

            /// The name of the message's type.
            #[must_use]
            #[inline]
            pub fn name(&self) -> &'static str {
                match self {
                    $(Message::$name(_) => stringify!($name),)+
                }
            }

            /// The message's struct, for a downcast.
            #[must_use]
            pub fn body(&self) -> &dyn std::any::Any {
                match self {
                    $(Message::$name(body) => body,)+
                }
            }

            /// The actor that sends the message.
            #[must_use]
            #[inline]
            pub fn sender(&self) -> Actor {
                match self {
                    $(Message::$name(_) => endpoint!(self $from),)+
                }
            }

            /// The actor that receives the message.
            #[must_use]
            #[inline]
            pub fn receiver(&self) -> Actor {
                match self {
                    $(Message::$name(_) => endpoint!(self $to),)+
                }
            }

            /// The message's metric label.
            #[must_use]
            #[inline]
            pub fn class(&self) -> MessageClass {
                match self {
                    $(Message::$name(_) => MessageClass::$class,)+
                }
            }

            /// Whether the protocol tolerates duplication and reordering of this message.
            #[must_use]
            pub fn tolerates_reordering(&self) -> bool {
                match self {
                    $(Message::$name(_) => $order,)+
                }
            }

            /// Serializes the body, without the tag.
            ///
            /// # Errors
            /// Returns the serializer's error.
            pub fn serialize_body<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                match self {
                    $(Message::$name(body) => serialize(body, serializer),)+
                }
            }

            /// Deserializes the body of a message. Returns `None` if `tag` is unknown.
            ///
            /// # Errors
            /// Returns the deserializer's error.
            pub fn deserialize_body<'de, D: Deserializer<'de>>(
                tag: u16,
                deserializer: D,
            ) -> Result<Option<Message>, D::Error> {
                match tag {
                    $($tag => deserialize(deserializer).map(|body| Some(Message::$name(body))),)+
                    _ => Ok(None),
                }
            }
        }

        $(impl MessageKind for $name {
            const TAG: u16 = $tag;
        }

        impl From<$name> for Message {
            fn from(body: $name) -> Message {
                Message::$name(body)
            }
        })+
    };
}

messages! {
    // Client requests.
    1  Request:      Router      -> Coordinator, Request, IN_ORDER;
    2  Answer:       Coordinator -> Router,      Request, IN_ORDER;
    // The quorum register.
    3  Prepare:      Coordinator -> Replica,     Prepare, ANY_ORDER;
    4  Promise:      Replica     -> Coordinator, Prepare, ANY_ORDER;
    5  Accept:       Coordinator -> Replica,     Accept,  ANY_ORDER;
    6  Accepted:     Replica     -> Coordinator, Accept,  ANY_ORDER;
    7  Refused:      Replica     -> Coordinator, Prepare, ANY_ORDER;
    8  Query:        Caller       -> Replica,     Read,    ANY_ORDER;
    9  State:        Replica     -> Caller,       Read,    ANY_ORDER;
    10 NoVote:       Replica     -> Caller,       Prepare, ANY_ORDER;
    // Failure detection.
    11 Probe:        Detector    -> Detector,    Other,   IN_ORDER;
    12 Alive:        Detector    -> Detector,    Other,   IN_ORDER;
    13 Missed:       Detector    -> Sync,        Other,   IN_ORDER;
    // Anti-entropy, key scans and tombstone garbage collection.
    14 AskDigests:   Caller       -> Replica,     Other,   IN_ORDER;
    15 Digests:      Replica     -> Caller,       Other,   IN_ORDER;
    16 AskList:      Caller       -> Replica,     Other,   IN_ORDER;
    17 Listed:       Replica     -> Caller,       Other,   IN_ORDER;
    18 Fetch:        Caller       -> Replica,     Other,   IN_ORDER;
    19 Records:      Replica     -> Caller,       Other,   IN_ORDER;
    20 Collect:      Sync        -> Replica,     Other,   IN_ORDER;
    // Membership, status and notifications.
    21 Greet:        Membership  -> Membership,  Other,   IN_ORDER;
    22 Welcome:      Membership  -> Membership,  Other,   IN_ORDER;
    23 Keep:         Router      -> Flow,        Other,   IN_ORDER;
    24 AskCondition: Membership  -> Membership,  Other,   IN_ORDER;
    25 Condition:    Membership  -> Membership,  Other,   IN_ORDER;
    26 News:         Client      -> Client,      Other,   IN_ORDER;
    27 Finished:     Router      -> Router,      Other,   ANY_ORDER;
    // Leases for contending transactions.
    28 AskLease:     Leases      -> Leases,      Other,   ANY_ORDER;
    29 LeaseState:   Leases      -> Leases,      Other,   ANY_ORDER;
    30 EndLease:     Leases      -> Leases,      Other,   ANY_ORDER;
    // The pages of large collections.
    31 AskPages:     Pages       -> Pages,       Other,   ANY_ORDER;
    32 Pages:        Pages       -> Pages,       Other,   ANY_ORDER;
    33 PinPages:     Pages       -> Pages,       Other,   ANY_ORDER;
    // The quorum register's conditional accept.
    34 AcceptIf:     Coordinator -> Replica,     Accept,  ANY_ORDER;
    35 Differs:      Replica     -> Coordinator, Prepare, ANY_ORDER;
    // Chain replication.
    40 ConfigRound:  Replica     -> Replica,     Other,   ANY_ORDER;
    41 Forward:      Replica     -> Replica,     Accept,  ANY_ORDER;
    42 Acked:        Replica     -> Replica,     Accept,  ANY_ORDER;
    43 Confirm:      Replica     -> Replica,     Read,    ANY_ORDER;
    44 Confirmed:    Replica     -> Replica,     Read,    ANY_ORDER;
    45 Survey:       Replica     -> Replica,     Other,   ANY_ORDER;
    46 Present:      Replica     -> Replica,     Other,   ANY_ORDER;
    47 Announce:     Replica     -> Replica,     Other,   ANY_ORDER;
    48 Attach:       Replica     -> Replica,     Other,   ANY_ORDER;
    49 Attached:     Replica     -> Replica,     Other,   ANY_ORDER;
    // The clients of other nodes, and the invalidation of their caches.
    50 AskClients:   Client      -> Client,      Other,   IN_ORDER;
    51 ClientsAnswer: Client     -> Client,      Other,   IN_ORDER;
    52 SubscribeChanges: Client  -> Client,      Other,   ANY_ORDER;
    53 Changes:      Client      -> Client,      Other,   ANY_ORDER;
    // Snapshots for backups.
    60 HoldCommits:    Snapshots -> Snapshots,   Other,   IN_ORDER;
    61 CommitsHeld:    Snapshots -> Snapshots,   Other,   IN_ORDER;
    62 ResumeCommits:  Snapshots -> Snapshots,   Other,   IN_ORDER;
    63 CommitsResumed: Snapshots -> Snapshots,   Other,   IN_ORDER;

    // Ring changes.
    70 RingEpoch:     Ring       -> Ring,        Other,   ANY_ORDER;
    71 NewRing:       Ring       -> Ring,        Other,   ANY_ORDER;
    72 AskRingReport: Ring       -> Ring,        Other,   ANY_ORDER;
    73 RingReport:    Ring       -> Ring,        Other,   ANY_ORDER;
    // Key counts in a ring with many ranges.
    74 AskCounts:     Scan       -> Replica,     Other,   IN_ORDER;
    75 RangeCounts:   Replica    -> Scan,        Other,   IN_ORDER;
    // Inherited records of incarnations.
    76 AskIncarnations:   Membership -> Membership, Other, ANY_ORDER;
    77 KnownIncarnations: Membership -> Membership, Other, ANY_ORDER;
    // Remote actors.
    80 RemoteCall:   Client      -> Client,      Other,   IN_ORDER;
    81 RemoteReply:  Client      -> Client,      Other,   ANY_ORDER;
    // Tombstone collection and anti-entropy in large stores.
    82 AskRows:      Sync        -> Replica,     Other,   IN_ORDER;
    83 AskGrid:      Sync        -> Replica,     Other,   IN_ORDER;
    // Sentinel and cluster clients.
    84 Referral:     Client      -> Client,      Other,   IN_ORDER;
    // Scans of many ranges.
    85 AskLists:     Scan        -> Replica,     Other,   IN_ORDER;
    86 RangeLists:   Replica     -> Scan,        Other,   IN_ORDER;
    // Write throttling.
    87 Backlog:      Membership  -> Membership,  Other,   ANY_ORDER;
    // Requests that wait at a busy key.
    88 Holding:      Coordinator -> Router,      Other,   ANY_ORDER;
    // Forwarded deliveries.
    89 Deliver:      Client      -> Client,      Other,   ANY_ORDER;
    90 Delivered:    Client      -> Client,      Other,   ANY_ORDER;
    // Commands for another node's program.
    91 Delegate:     Client      -> Client,      Other,   ANY_ORDER;
    92 Delegated:    Client      -> Client,      Other,   ANY_ORDER;
    // The masters of Sentinel clients.
    93 Returns:      Client      -> Client,      Other,   IN_ORDER;
    // Suspicions without dropped messages.
    94 Suspected:    Detector    -> Sync,        Other,   IN_ORDER;
    // Saturated links of chains.
    95 QueueDelay:   Detector    -> Detector,    Other,   IN_ORDER;
}

// Every message is moved several times, so a larger one must box its large fields.
const _: () = assert!(size_of::<Message>() <= size_of::<Forward>() + size_of::<u64>());

impl Message {
    /// The [caller id](callers), if the message is a request for stored data or a response to one.
    #[must_use]
    #[inline]
    pub fn caller(&self) -> Option<u64> {
        let rpc: &RpcId = match self {
            Message::Query(m) => &m.rpc,
            Message::State(m) => &m.rpc,
            Message::NoVote(NoVote { round: Round::Query(rpc), .. }) => rpc,
            Message::AskDigests(m) => &m.rpc,
            Message::Digests(m) => &m.rpc,
            Message::AskList(m) => &m.rpc,
            Message::Listed(m) => &m.rpc,
            Message::Fetch(m) => &m.rpc,
            Message::Records(m) => &m.rpc,
            _ => return None,
        };
        Some(rpc.caller)
    }

    /// The key and the record of an accept, conditional or not.
    #[must_use]
    #[inline]
    pub fn proposal(&self) -> Option<(&Key, &Record)> {
        match self {
            Message::Accept(Accept { key, record })
            | Message::AcceptIf(AcceptIf { key, record, .. }) => Some((key, record)),
            _ => None,
        }
    }

    /// The message's key, if it concerns exactly one.
    #[must_use]
    #[inline]
    pub fn key(&self) -> Option<&Key> {
        Some(match self {
            Message::Request(m) => &m.key,
            Message::Prepare(m) => &m.key,
            Message::Promise(m) => &m.key,
            Message::Accept(m) => &m.key,
            Message::AcceptIf(m) => &m.key,
            Message::Differs(m) => &m.key,
            Message::Accepted(m) => &m.key,
            Message::Refused(m) => &m.key,
            Message::Query(m) => &m.key,
            Message::State(m) => &m.key,
            Message::NoVote(m) => &m.key,
            Message::Collect(m) => &m.key,
            Message::Keep(m) => &m.key,
            Message::Forward(m) => &m.key,
            _ => return None,
        })
    }
}
