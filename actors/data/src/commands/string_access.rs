//! String access: how an execution reads and changes a string, in the record or in pages.

use super::execution::{CommandResult, Execution, Stop};
use crate::{
    frame::Frame,
    operation::{Command, TOO_LONG, WRONG_TYPE, strings},
    types::{KeyData, LiveKey, StoredString},
    value::{Datum, Value},
};
use bytes::Bytes;

impl Execution {
    /// Opens the key's string. Fails if the key holds another type.
    pub(crate) fn string(&mut self, key: &[u8]) -> Result<Option<StoredString>, Stop> {
        let Some(live) = self.get(key)? else { return Ok(None) };
        Ok(Some(StoredString::of(&live.content)?.ok_or(WRONG_TYPE)?))
    }

    /// Reads the key's whole string. Fails if the key holds another type.
    pub fn text(&mut self, key: &[u8]) -> Result<Option<Value>, Stop> {
        Ok(self.string(key)?.map(StoredString::read_all).transpose()?)
    }

    /// Sets a string and keeps the expiry. Fails if the string is too long.
    pub fn set_text(&mut self, key: &[u8], value: Vec<u8>) -> Result<(), Stop> {
        if value.len() > self.context().largest_value() {
            return Err(TOO_LONG.into());
        }
        match self.get(key)? {
            Some(LiveKey { content: KeyData::Text(old), .. }) if **old == *value => Ok(()),
            _ => self.replace_string(key, StoredString::Inline(value.into())),
        }
    }

    fn replace_string(&mut self, key: &[u8], string: StoredString) -> Result<(), Stop> {
        let expires_at = self.get(key)?.and_then(|live| live.expires_at);
        self.put(key, Some(LiveKey { content: string.into_content(), expires_at })).map(drop)
    }

    /// Overwrites a part of a string, which is created or extended as needed. Returns its length.
    pub(crate) fn patch(&mut self, key: &[u8], start: usize, patch: &Bytes) -> Result<usize, Stop> {
        let mut string = self.string(key)?.unwrap_or_default();
        if start.saturating_add(patch.len()) > self.context().largest_value() {
            return Err(TOO_LONG.into());
        }
        string.write(start, patch, self.context().chunking())?;
        let length = string.length();
        self.replace_string(key, string).map(|()| length)
    }

    /// Applies a string or expiry operation.
    pub fn apply(&mut self, key: &[u8], command: &Command) -> CommandResult {
        let mut length = || self.string(key).map(|it| it.as_ref().map(StoredString::length));
        let length = match command {
            Command::StrLen => length()?.unwrap_or(0),
            Command::SetRange { value, .. } if value.is_empty() => length()?.unwrap_or(0),
            Command::SetRange { offset, value } => {
                let start = usize::try_from(*offset).unwrap_or(usize::MAX);
                self.patch(key, start, &Bytes::from_owner(value.clone()))?
            }
            Command::Append(tail) => match length()? {
                Some(length) if tail.is_empty() => length,
                end => self.patch(key, end.unwrap_or(0), &Bytes::from_owner(tail.clone()))?,
            },
            Command::GetRange { start, end } => {
                let string = self.string(key)?.unwrap_or_default();
                let range = strings::substring(*start, *end, string.length());
                return Ok(Frame::Bulk(string.read(range)?.into()));
            }
            _ => return self.apply_to_whole(key, command),
        };
        Ok(Frame::length(length))
    }

    fn apply_to_whole(&mut self, key: &[u8], command: &Command) -> CommandResult {
        let current = self.get(key)?.map(|live| operand(live, command)).transpose()?;
        let applied = strings::apply(command, current.as_ref(), self.context());
        let keeps_pages = matches!(command, Command::GetEx(_))
            && self.get(key)?.is_some_and(|live| live.content.is_paged());
        match applied.next {
            None | Some(Datum::Locked(_)) => {}
            Some(Datum::Tombstone { .. }) => drop(self.put(key, None)?),
            Some(Datum::Live { value, expires_at }) if !keeps_pages => {
                self.put(key, Some(LiveKey { content: KeyData::Text(value), expires_at }))?;
            }
            Some(
                Datum::Live { expires_at, .. }
                | Datum::Packed { expires_at, .. }
                | Datum::Paged { expires_at, .. },
            ) => self.set_expiry(key, expires_at)?,
        }
        match Frame::from(applied.reply) {
            Frame::Error(text) => Err(Stop::Error(text)),
            frame => Ok(frame),
        }
    }
}

/// As much of a value as the operation reads. It never reads the elements of a collection.
fn operand(live: &LiveKey, command: &Command) -> Result<Datum, Stop> {
    let expires_at = live.expires_at;
    Ok(match (live.content.kind(), StoredString::of(&live.content)?) {
        (Some(kind), _) => Datum::Packed { kind, value: "".into(), expires_at },
        (None, Some(string)) if !strings::takes_any_type(command) => {
            Datum::Live { value: string.read_all()?, expires_at }
        }
        (None, _) => live.content.store(expires_at),
    })
}
