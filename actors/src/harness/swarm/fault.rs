//! Scheduled faults as plain data, so that a run can be repeated with any subset of them.

use super::ring::RingFault;
use crate::harness::{disk::DiskFault, message_faults::LinkAction};
use simpledynamo_protocol::{message::Message, ring::NodeId};
use std::{fmt, time::Duration};

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Fault {
    Crash {
        node: NodeId,
    },
    /// The node crashes at the `nth` message of a type that it sends or receives from now on.
    CrashAt {
        node: NodeId,
        sent: bool,
        tag: u16,
        nth: u64,
    },
    /// The node crashes and loses its disk.
    Wipe {
        node: NodeId,
    },
    /// The node crashes, and its journal loses its last commits.
    LoseTail {
        node: NodeId,
        commits: usize,
    },
    /// The node crashes, and its directory is copied. It restarts, and is later restored from that
    /// copy.
    OlderCopy {
        node: NodeId,
    },
    Pause {
        node: NodeId,
    },
    /// The node pauses again and again, and runs for `between` after each pause.
    Stalls {
        node: NodeId,
        pause: Duration,
        between: Duration,
    },
    Cut {
        from: NodeId,
        to: NodeId,
    },
    /// The connections between two nodes are reset, and their messages are lost.
    Reset {
        one: NodeId,
        other: NodeId,
    },
    /// `group` is separated from the other nodes. With `outward`, only its outgoing links are cut.
    Partition {
        group: Vec<NodeId>,
        outward: bool,
    },
    /// The next commit fails, and the node stops itself.
    Disk {
        node: NodeId,
        fault: DiskFault,
    },
    /// The disk is too full for new values or, with `spent`, for any write.
    NearlyFull {
        node: NodeId,
        spent: bool,
    },
    SlowDisk {
        node: NodeId,
        max: Duration,
    },
    Clock {
        node: NodeId,
        millis: i64,
    },
    /// A link rule. `None` matches every node or message type.
    Link {
        from: Option<NodeId>,
        to: Option<NodeId>,
        tag: Option<u16>,
        action: LinkAction,
    },
    /// A client pipelines requests into the next node that starts.
    Pipeline,
    /// A client drops the request that it has in flight at the node.
    Vanish {
        node: NodeId,
    },
    /// The node receives a script that exceeds a limit.
    Script {
        node: NodeId,
        body: &'static str,
    },
    /// The operator changes the ring.
    Ring(RingFault),
}

#[derive(Clone, Debug, PartialEq)]
pub(super) struct ScheduledFault {
    /// When the fault begins, measured from the start of the clients.
    pub(super) at: Duration,
    /// How long the fault lasts. `None` means until the clients have finished.
    pub(super) duration: Option<Duration>,
    pub(super) fault: Fault,
}

impl Fault {
    /// Returns the fault's name in the statistics.
    pub(super) fn kind(&self) -> &'static str {
        match self {
            Fault::Crash { .. } => "crash",
            Fault::CrashAt { .. } => "crash at a message",
            Fault::Wipe { .. } => "wiped disk",
            Fault::LoseTail { .. } => "truncated journal",
            Fault::OlderCopy { .. } => "older copy",
            Fault::Pause { .. } => "pause",
            Fault::Stalls { .. } => "repeated stalls",
            Fault::Cut { .. } => "one-way cut",
            Fault::Reset { .. } => "connection reset",
            Fault::Partition { outward: false, .. } => "partition",
            Fault::Partition { outward: true, .. } => "one-way partition",
            Fault::Disk { fault: DiskFault::Lost, .. } => "failed sync",
            Fault::Disk { fault: DiskFault::Torn, .. } => "torn write",
            Fault::Disk { fault: DiskFault::Forgotten, .. } => "sync left in the page cache",
            Fault::Disk { fault: DiskFault::Full, .. } => "full disk",
            Fault::NearlyFull { .. } => "nearly full disk",
            Fault::SlowDisk { .. } => "slow disk",
            Fault::Clock { .. } => "clock jump",
            Fault::Pipeline => "pipeline into a starting node",
            Fault::Vanish { .. } => "vanished client",
            Fault::Script { .. } => "hostile script",
            Fault::Ring(change) => change.kind(),
            Fault::Link { action, .. } => match action {
                LinkAction::DropFirst(_) | LinkAction::Drop(_) => "lossy link",
                LinkAction::Delay(_) => "slow link",
                LinkAction::Duplicate(_) => "duplicating link",
                LinkAction::Reorder(_) => "reordering link",
                LinkAction::Bandwidth(_) => "link with little bandwidth",
            },
        }
    }

    /// Returns the node that must be running for the fault to apply.
    pub(super) fn node(&self) -> Option<NodeId> {
        match self {
            Fault::Crash { node }
            | Fault::CrashAt { node, .. }
            | Fault::Wipe { node }
            | Fault::LoseTail { node, .. }
            | Fault::OlderCopy { node }
            | Fault::Pause { node }
            | Fault::Stalls { node, .. }
            | Fault::Disk { node, .. }
            | Fault::NearlyFull { node, .. }
            | Fault::SlowDisk { node, .. }
            | Fault::Vanish { node }
            | Fault::Script { node, .. }
            | Fault::Clock { node, .. } => Some(*node),
            Fault::Cut { from, .. } => Some(*from),
            Fault::Reset { one, .. } => Some(*one),
            Fault::Partition { group, .. } => group.first().copied(),
            Fault::Link { .. } | Fault::Pipeline | Fault::Ring(_) => None,
        }
    }
}

impl ScheduledFault {
    /// Replaces the fault's message type `tag`, if it has one, by `other(tag)`.
    pub(super) fn with_tags(mut self, other: impl Fn(u16) -> u16) -> ScheduledFault {
        match &mut self.fault {
            Fault::CrashAt { tag, .. } | Fault::Link { tag: Some(tag), .. } => *tag = other(*tag),
            _ => {}
        }
        self
    }
}

impl fmt::Display for ScheduledFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let after = self
            .duration
            .map_or_else(String::new, |duration| format!(" {} ms", duration.as_millis()));
        write!(f, "{:>9.3} s  ", self.at.as_secs_f64())?;
        match &self.fault {
            Fault::Crash { node } => write!(f, "{node} crashes, restarts after{after}"),
            Fault::CrashAt { node, sent, tag, nth } => {
                let step = if *sent { "has sent" } else { "has received" };
                let name = name(*tag);
                write!(
                    f,
                    "{node} will crash when it {step} {name} number {nth}, and restart after{after}"
                )
            }
            Fault::Wipe { node } => {
                write!(f, "{node} crashes, restarts after{after} on an empty disk")
            }
            Fault::LoseTail { node, commits } => write!(
                f,
                "{node} crashes, restarts after{after} without its last {commits} commits"
            ),
            Fault::OlderCopy { node } => write!(
                f,
                "{node} crashes, restarts, and after{after} is restored from an older copy"
            ),
            Fault::Pause { node } => write!(f, "{node} is paused for{after}"),
            Fault::Stalls { node, pause, between } => {
                let (pause, between) = (pause.as_millis(), between.as_millis());
                write!(
                    f,
                    "{node} stalls for {pause} ms and runs for {between} ms, in turns for{after}"
                )
            }
            Fault::Cut { from, to } => write!(f, "{from} → {to} is cut for{after}"),
            Fault::Reset { one, other } => {
                write!(f, "the connections between {one} and {other} are reset")
            }
            Fault::Partition { group, outward } => {
                let group: Vec<_> = group.iter().map(ToString::to_string).collect();
                let way = if *outward { "cannot send" } else { "is partitioned" };
                write!(f, "{} {way} for{after}", group.join(", "))
            }
            Fault::Disk { node, fault } => {
                let what = match fault {
                    DiskFault::Lost => "fails and is lost",
                    DiskFault::Torn => "fails and is torn",
                    DiskFault::Forgotten => "fails and stays in the page cache",
                    DiskFault::Full => "finds the disk full",
                };
                write!(f, "the next commit of {node} {what}; it restarts after{after}")
            }
            Fault::NearlyFull { node, spent } => {
                let what = if *spent { "has no free space" } else { "is nearly full" };
                write!(f, "the disk of {node} {what} for{after}")
            }
            Fault::SlowDisk { node, max } => {
                write!(f, "syncs of {node} take up to {} ms for{after}", max.as_millis())
            }
            Fault::Ring(change) => write!(f, "{change}"),
            Fault::Pipeline => write!(f, "a client pipelines into the next node that starts"),
            Fault::Vanish { node } => write!(f, "a client that waits at {node} vanishes"),
            Fault::Script { node, body } => write!(f, "{node} receives the script `{body}`"),
            Fault::Clock { node, millis } => write!(f, "the clock of {node} jumps by {millis} ms"),
            Fault::Link { from, to, tag, action } => {
                let end =
                    |node: &Option<NodeId>| node.map_or("any".to_owned(), |it| it.to_string());
                let type_ = tag.map_or("messages", name);
                write!(f, "{} → {}: {type_} ", end(from), end(to))?;
                match action {
                    LinkAction::DropFirst(count) => write!(f, "are lost, the next {count}")?,
                    LinkAction::Drop(part) => write!(f, "are lost, {part} of 1000")?,
                    LinkAction::Delay(range) => write!(
                        f,
                        "take {} to {} ms longer",
                        range.start / 1000,
                        range.end.div_ceil(1000)
                    )?,
                    LinkAction::Duplicate(part) => write!(f, "are duplicated, {part} of 1000")?,
                    LinkAction::Reorder(part) => write!(f, "are reordered, {part} of 1000")?,
                    LinkAction::Bandwidth(bytes) => write!(f, "share {bytes} bytes a second")?,
                }
                if self.duration.is_some() { write!(f, ", for{after}") } else { Ok(()) }
            }
        }
    }
}

fn name(tag: u16) -> &'static str {
    Message::TAGS.iter().find(|(known, _)| *known == tag).map_or("messages", |(_, name)| name)
}
