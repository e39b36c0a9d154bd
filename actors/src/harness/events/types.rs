//! Type checks of patterns and link faults: which types can match, and which frames carry them.

use super::{
    Completed, Crashed, EnterPhase, EntityMessage, Forget, Heard, Install, LivenessChanged,
    Progress, Reconnected, Resend, Restarted, Retire, RingChanged, RoleChange, StartPass, TimedOut,
    TopicMessage, Wake, WasDisconnected,
};
use crate::entity::message_types::{MessageTarget, ProgramTypes, SharedTypes};
use simpledynamo_data::entity::observer::ObservedMessage;
use simpledynamo_protocol::{
    command::Command,
    message::{Message, RemoteCall, RemoteReply},
};
use std::any::type_name;

macro_rules! paths {
    ($($name:ty),+) => { [$(type_name::<$name>()),+] };
}

/// Whether every cluster can have events of this type.
pub(super) fn is_built_in(path: &str) -> bool {
    let local = paths![
        Command,
        Completed,
        Crashed,
        EnterPhase,
        EntityMessage,
        Forget,
        Heard,
        Install,
        LivenessChanged,
        Message,
        Progress,
        Reconnected,
        Resend,
        Restarted,
        Retire,
        RingChanged,
        RoleChange,
        StartPass,
        TimedOut,
        TopicMessage,
        Wake,
        WasDisconnected
    ];
    local.contains(&path) || Message::tag_of_type(path).is_some()
}

pub(super) fn is_store_type(path: &str) -> bool {
    is_built_in(path)
        && !paths![Crashed, EntityMessage, RemoteCall, RemoteReply, TopicMessage].contains(&path)
}

/// Checks that one message of the program can have all these types.
pub(super) fn check(types: &ProgramTypes, paths: &[&'static str]) -> Result<(), String> {
    let can_match = types.paths.iter().any(|(target, own)| {
        let envelope = match target {
            MessageTarget::Entity(_) => type_name::<EntityMessage>(),
            MessageTarget::Topic(_) => type_name::<TopicMessage>(),
            MessageTarget::Call(_) => type_name::<RemoteCall>(),
            MessageTarget::Reply(_) => return false,
        };
        paths.iter().all(|path| *path == envelope || own.contains(path))
    });
    if can_match {
        return Ok(());
    }
    Err(format!(
        "no entity, remote actor or topic of this cluster takes a message of the type {}; for a \
         topic without messages, call register_topic()",
        paths.join(" and also of ")
    ))
}

/// Selects the frames that carry a program's message of one type.
#[derive(Clone, Debug)]
pub(in crate::harness) struct PayloadFilter {
    types: SharedTypes,
    pub(in crate::harness) path: &'static str,
}

impl PayloadFilter {
    #[track_caller]
    pub(in crate::harness) fn new(types: SharedTypes, path: &'static str) -> PayloadFilter {
        let is_known =
            types.borrow().paths.iter().any(|(target, own)| {
                !matches!(target, MessageTarget::Reply(_)) && own.contains(path)
            });
        assert!(
            is_known,
            "the link fault can never match: {path} is no message between nodes, and no entity, \
             remote actor or registered topic takes it"
        );
        PayloadFilter { types, path }
    }

    pub(in crate::harness) fn matches(&self, message: &Message) -> bool {
        let types = self.types.borrow();
        let has_type = |target: MessageTarget| {
            types.paths.get(&target).is_some_and(|own| own.contains(self.path))
        };
        match message {
            Message::Request(request) => {
                let messages = ObservedMessage::of_command(&request.command);
                messages.iter().any(|it| has_type(MessageTarget::of_key(&it.to, &it.name)))
            }
            Message::RemoteCall(RemoteCall { target, .. }) => {
                has_type(MessageTarget::Call(String::from_utf8_lossy(target).into_owned()))
            }
            _ => false,
        }
    }
}
