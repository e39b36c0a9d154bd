//! The pure protocols of SimpleDynamo.
//!
//! Everything that decides lives here, and nothing that acts: a state machine takes a message (and
//! the time, as an argument) and returns [`effect::Effect`]s in the order in which they must
//! happen: persist, then send, then answer. The same code runs in production, in the simulator and
//! in the model checker. There is no clock, socket, file, thread or hash map in this package, so a
//! run is a function of its inputs.
//!
//! | module | what it decides |
//! |---|---|
//! | [`ring`] | where a key lives: SHA-1 positions, the preference list |
//! | [`ballot`], [`record`], [`recent`] | what a replica stores of a key, and how two are ordered |
//! | [`command`] | what an operation does to one key's value: `simpledynamo-data` |
//! | [`message`] | everything that travels between nodes, with stable tags |
//! | [`encoding`] | the bytes of messages and records |
//! | [`lives`] | which life of a node it is, and whether its directory is an older copy |
//! | [`condition`] | what nodes tell each other of themselves, and how far their clocks differ |
//! | [`headroom`] | what a replica stores while its disk is nearly full |
//! | [`register`] | the linearizable quorum register: acceptor, proposer, catch-up |
//! | [`chain`] | chain replication, its configuration in such a register |
//! | [`hedge`] | when a late request is sent to a second coordinator |
//! | [`routing`] | which coordinator is asked, and what the client may be told |
//! | [`service`] | whether enough nodes of a range are there |
//! | [`suspicion`] | who is believed dead, from answers and time-outs only |
//! | [`transaction`] | commands on several keys as a whole |
//! | [`history`], [`checker`] | what clients saw, and whether one register could have shown it |

#[doc(hidden)]
pub mod chain;
#[doc(hidden)]
pub mod checker;
#[doc(hidden)]
pub mod codec;
#[doc(hidden)]
pub mod effect;
pub mod message;
#[doc(hidden)]
pub mod names;
#[doc(hidden)]
pub mod node;
pub mod record;
#[doc(hidden)]
pub mod register;
#[doc(hidden)]
pub mod ring;
#[doc(hidden)]
pub mod routing;
#[doc(hidden)]
pub mod time;
#[doc(hidden)]
pub mod transaction;

pub use simpledynamo_data::operation as command;

// TEMPORARY
#[doc(hidden)]
pub mod encoding {
    pub use crate::{
        codec::{Encoded, Sink},
        message::encoding::fuzz,
    };
}
