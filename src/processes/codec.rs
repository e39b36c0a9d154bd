//! Converts a history's commands to RESP, and RESP replies to outcomes.

use crate::local::client::Reply as RespReply;
use simpledynamo_data::frame::Frame;
use simpledynamo_protocol::{
    checker::history::Outcome,
    command::{Command, Condition, Reply},
    record::Key,
};
use std::io;

/// Returns the RESP arguments of a command. Fails for the expiry and range commands, which no
/// workload for processes generates.
pub(crate) fn to_args(key: &Key, command: &Command) -> io::Result<Vec<Vec<u8>>> {
    let mut args: Vec<Vec<u8>> = vec![command.name().into(), key.to_vec()];
    match command {
        Command::Get
        | Command::GetDel
        | Command::Del
        | Command::Exists
        | Command::StrLen
        | Command::Type => {}
        Command::IncrBy(by) => args.push(by.to_string().into()),
        Command::DelIfEq(value) | Command::Append(value) | Command::IncrByFloat(value) => {
            args.push(value.to_vec());
        }
        Command::Set { value, condition, get, .. } => {
            args.push(value.to_vec());
            match condition {
                Condition::Always => {}
                Condition::IfAbsent => args.push("NX".into()),
                Condition::IfPresent => args.push("XX".into()),
                Condition::IfEquals(old) => args.extend(["IFEQ".into(), old.to_vec()]),
            }
            if *get {
                args.push("GET".into());
            }
        }
        Command::Call(call) => {
            let args = call.args().ok_or(io::ErrorKind::InvalidData)?;
            return Ok(args.iter().map(|arg| arg.to_vec()).collect());
        }
        other => {
            let what = format!("{other} is not supported on processes");
            return Err(io::Error::new(io::ErrorKind::Unsupported, what));
        }
    }
    Ok(args)
}

/// Classifies a reply. Returns the outcome and the error text, if any.
pub(crate) fn classify(answer: io::Result<RespReply>) -> (Outcome, Option<String>) {
    let reply = match answer {
        Ok(RespReply::Simple(text)) if text == "OK" => Reply::Ok,
        Ok(RespReply::Simple(text)) => Reply::Status(text),
        Ok(RespReply::Integer(number)) => Reply::Int(number),
        Ok(RespReply::Bulk(Some(bytes))) => Reply::Bulk(bytes.into()),
        Ok(RespReply::Bulk(None)) => Reply::Nil,
        Ok(RespReply::Error(text)) => {
            let code = text.split(' ').next().unwrap_or_default();
            let outcome = match code {
                "NOQUORUM" | "BUSY" | "LOADING" | "OOM" => Outcome::NotApplied,
                "UNKNOWN" => Outcome::Unknown,
                _ => Outcome::Reply(Reply::Error(text.clone())),
            };
            return (outcome, Some(without_id(&text)));
        }
        Ok(array @ RespReply::Array(_)) => frame(array).into(),
        Err(error) => return (Outcome::Unknown, Some(format!("connection: {error}"))),
    };
    (Outcome::Reply(reply), None)
}

fn frame(answer: RespReply) -> Frame {
    match answer {
        RespReply::Simple(text) if text == "OK" => Frame::Ok,
        RespReply::Simple(text) => Frame::Status(text.into()),
        RespReply::Error(text) => Frame::Error(text.into()),
        RespReply::Integer(number) => Frame::Int(number),
        RespReply::Bulk(Some(bytes)) => Frame::Bulk(bytes.into()),
        RespReply::Bulk(None) => Frame::Nil,
        RespReply::Array(parts) => Frame::Array(parts.into_iter().map(frame).collect()),
    }
}

/// Removes operation ids from an error text, so that equal errors are counted together.
fn without_id(text: &str) -> String {
    let is_id =
        |word: &&str| word.split('-').all(|part| part.bytes().all(|byte| byte.is_ascii_digit()));
    text.split(' ').filter(|word| !is_id(word)).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_are_classified_by_their_code() {
        let outcome = |text: &str| classify(Ok(RespReply::Error(text.to_owned())));
        let (no, text) = outcome("NOQUORUM 5554-17-203 not applied: too few");
        assert_eq!(
            (no, text.as_deref()),
            (Outcome::NotApplied, Some("NOQUORUM not applied: too few"))
        );
        assert_eq!(outcome("UNKNOWN 5554-17-203 x").0, Outcome::Unknown);
        assert!(matches!(outcome("ERR x").0, Outcome::Reply(Reply::Error(_))));
        let lost = classify(Err(io::ErrorKind::UnexpectedEof.into()));
        assert_eq!(lost.0, Outcome::Unknown);
    }

    #[test]
    fn an_array_becomes_the_reply_of_the_command() {
        let part = |text: &str| RespReply::Bulk(Some(text.into()));
        let (outcome, _) = classify(Ok(RespReply::Array(vec![part("a"), RespReply::Integer(1)])));
        let same = Frame::Array(vec![Frame::bulk(b"a"), Frame::Int(1)]);
        assert_eq!(outcome, Outcome::Reply(same.into()));
    }

    #[test]
    fn unsupported_commands_are_refused() {
        let args = to_args(&Key::from("k"), &Command::DelIfEq("v".into())).unwrap();
        assert_eq!(args, [b"DELIFEQ".to_vec(), b"k".to_vec(), b"v".to_vec()]);
        assert!(to_args(&Key::from("k"), &Command::Persist).is_err());
    }
}
