//! The table of messages: one line each. Everything that is asked of a message's type is looked up here.

use super::{
    Ask, Finished,
    actor::{Actor, askers},
    copying::*,
    peers::*,
    request::*,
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
    record::Key,
};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

names! {
    /// What a message counts as in metrics: its part in the protocol.
    Family {
        /// Requests and their answers.
        Request = "request",
        /// Phase one of a round.
        Prepare = "prepare",
        /// Phase two of a round, and what chains pass on.
        Accept = "accept",
        /// Questions about what is stored.
        Read = "read",
        /// All others.
        Other = "other",
    }
}

/// The rules of the register and of chains allow such a message to come twice, and before others that were sent earlier.
const ANY_ORDER: bool = true;
/// Such a message relies on what a TCP stream gives: an operation's request, once taken, must not come again when it is long over.
const IN_ORDER: bool = false;

/// A struct that is a message's body: names a type of message where there is no message.
pub trait Kind: Into<Message> {
    /// Its stable number.
    const TAG: u16;
}

/// The actor at one end; `Asker` stands for the one that asks, or has asked.
macro_rules! end {
    ($message:ident Asker) => {
        $message.asker().map_or(Actor::Coordinator, askers::actor)
    };
    ($message:ident $actor:ident) => {
        Actor::$actor
    };
}

macro_rules! messages {
    ($($tag:literal $name:ident: $from:ident -> $to:ident, $family:ident, $order:ident;)+) => {
        /// Every message between nodes.
        #[derive(Clone, Debug, PartialEq, Eq, Hash)]
        pub enum Message {
            $(
                #[doc = concat!(stringify!($from), " → ", stringify!($to), ".")]
                $name($name),
            )+
        }

        impl Message {
            /// Every tag with its name, in order.
            pub const TAGS: &'static [(u16, &'static str)] = &[$(($tag, stringify!($name)),)+];

            /// The stable number of the message's type.
            #[must_use]
            pub fn tag(&self) -> u16 {
                match self {
                    $(Message::$name(_) => $tag,)+
                }
            }

            /// The type's name.
            #[must_use]
            #[inline]
            pub fn name(&self) -> &'static str {
                match self {
                    $(Message::$name(_) => stringify!($name),)+
                }
            }

            /// The actor that sends it.
            #[must_use]
            #[inline]
            pub fn sender(&self) -> Actor {
                match self {
                    $(Message::$name(_) => end!(self $from),)+
                }
            }

            /// The actor that takes it in.
            #[must_use]
            #[inline]
            pub fn receiver(&self) -> Actor {
                match self {
                    $(Message::$name(_) => end!(self $to),)+
                }
            }

            /// What it counts as.
            #[must_use]
            #[inline]
            pub fn family(&self) -> Family {
                match self {
                    $(Message::$name(_) => Family::$family,)+
                }
            }

            /// Whether it may come twice and before others that were sent earlier. All others rely on the order of a TCP stream.
            #[must_use]
            pub fn bears_disorder(&self) -> bool {
                match self {
                    $(Message::$name(_) => $order,)+
                }
            }

            /// Writes the body, without the tag.
            ///
            /// # Errors
            /// The serializer's.
            pub fn serialize_body<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                match self {
                    $(Message::$name(body) => body.serialize(serializer),)+
                }
            }

            /// Reads the body of a `tag`; none where the tag is unknown.
            ///
            /// # Errors
            /// The deserializer's.
            pub fn deserialize_body<'de, D: Deserializer<'de>>(
                tag: u16,
                deserializer: D,
            ) -> Result<Option<Message>, D::Error> {
                match tag {
                    $($tag => $name::deserialize(deserializer).map(|body| Some(body.into())),)+
                    _ => Ok(None),
                }
            }
        }

        $(impl Kind for $name {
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
    // Requests.
    1  Request:      Router      -> Coordinator, Request, IN_ORDER;
    2  Answer:       Coordinator -> Router,      Request, IN_ORDER;
    // Rounds of a register.
    3  Prepare:      Coordinator -> Replica,     Prepare, ANY_ORDER;
    4  Promise:      Replica     -> Coordinator, Prepare, ANY_ORDER;
    5  Accept:       Coordinator -> Replica,     Accept,  ANY_ORDER;
    6  Accepted:     Replica     -> Coordinator, Accept,  ANY_ORDER;
    7  Refused:      Replica     -> Coordinator, Prepare, ANY_ORDER;
    8  Query:        Asker       -> Replica,     Read,    ANY_ORDER;
    9  State:        Replica     -> Asker,       Read,    ANY_ORDER;
    10 NoVote:       Replica     -> Asker,       Prepare, ANY_ORDER;
    // Signs of life.
    11 Probe:        Detector    -> Detector,    Other,   IN_ORDER;
    12 Alive:        Detector    -> Detector,    Other,   IN_ORDER;
    13 Missed:       Detector    -> Sync,        Other,   IN_ORDER;
    // Comparing, copying, listing, collecting.
    14 AskDigests:   Asker       -> Replica,     Other,   IN_ORDER;
    15 Digests:      Replica     -> Asker,       Other,   IN_ORDER;
    16 AskList:      Asker       -> Replica,     Other,   IN_ORDER;
    17 Listed:       Replica     -> Asker,       Other,   IN_ORDER;
    18 Fetch:        Asker       -> Replica,     Other,   IN_ORDER;
    19 Records:      Replica     -> Asker,       Other,   IN_ORDER;
    20 Collect:      Sync        -> Replica,     Other,   IN_ORDER;
    // What nodes tell of themselves, and for their clients.
    21 Greet:        Membership  -> Membership,  Other,   IN_ORDER;
    22 Welcome:      Membership  -> Membership,  Other,   IN_ORDER;
    23 Keep:         Router      -> Flow,        Other,   IN_ORDER;
    24 AskCondition: Membership  -> Membership,  Other,   IN_ORDER;
    25 Condition:    Membership  -> Membership,  Other,   IN_ORDER;
    26 News:         Client      -> Client,      Other,   IN_ORDER;
    27 Finished:     Router      -> Router,      Other,   ANY_ORDER;
    // Chains.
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
}

impl Message {
    /// Who asks, or has asked, by number: see [`askers`]. Only of questions about what is stored, and of their answers.
    #[must_use]
    #[inline]
    pub fn asker(&self) -> Option<u64> {
        let ask: &Ask = match self {
            Message::Query(m) => &m.ask,
            Message::State(m) => &m.ask,
            Message::NoVote(NoVote { round: Round::Query(ask), .. }) => ask,
            Message::AskDigests(m) => &m.ask,
            Message::Digests(m) => &m.ask,
            Message::AskList(m) => &m.ask,
            Message::Listed(m) => &m.ask,
            Message::Fetch(m) => &m.ask,
            Message::Records(m) => &m.ask,
            _ => return None,
        };
        Some(ask.asker)
    }

    /// The key that it is about; none where it is about several, or none.
    #[must_use]
    #[inline]
    pub fn key(&self) -> Option<&Key> {
        Some(match self {
            Message::Request(m) => &m.key,
            Message::Prepare(m) => &m.key,
            Message::Promise(m) => &m.key,
            Message::Accept(m) => &m.key,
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
