//! Values as people type them: a number may stand in quotes, and a word from a list may be in capitals. What cannot be
//! read is answered with what to write.

use super::file::Typed;
use serde::{Deserialize, Deserializer, de::Error as _};
use toml::{Spanned, Value};

/// One field: what was typed, as `meaning` reads it, with its place.
fn field<'de, D: Deserializer<'de>, T>(
    deserializer: D,
    meaning: fn(&Value) -> Result<T, String>,
) -> Result<Typed<T>, D::Error> {
    let typed = Spanned::<Value>::deserialize(deserializer)?;
    let read = meaning(typed.get_ref()).map_err(D::Error::custom)?;
    Ok(Some(Spanned::new(typed.span(), read)))
}

/// Any text.
pub(super) fn text<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Typed<String>, D::Error> {
    field(deserializer, |typed| match typed {
        Value::String(text) => Ok(text.clone()),
        other => Err(format!("{other} is not text: write it in quotes, such as \"{other}\"")),
    })
}

/// One text or several. What was typed may be a secret, and is not repeated.
pub(super) fn texts<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Typed<Vec<String>>, D::Error> {
    field(deserializer, |typed| {
        let texts = match typed {
            Value::Array(several) => {
                several.iter().map(|one| one.as_str().map(str::to_owned)).collect()
            }
            one => one.as_str().map(|one| vec![one.to_owned()]),
        };
        texts.ok_or_else(|| {
            "this is not text: write it in quotes, or several as [\"…\", \"…\"]".to_owned()
        })
    })
}

/// A word from a list.
pub(super) fn choice<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Typed<String>, D::Error> {
    field(deserializer, |typed| match typed {
        Value::String(text) => Ok(text.trim().to_lowercase()),
        other => Err(format!("{other} is not a word: write one in quotes, such as \"info\"")),
    })
}

/// How many.
pub(super) fn count<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Typed<u32>, D::Error> {
    field(deserializer, |typed| {
        let number = whole(typed).and_then(|number| u32::try_from(number).ok());
        number.ok_or_else(|| format!("{typed} is not a count: write a whole number, such as 3"))
    })
}

/// A node's id.
pub(super) fn id<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Typed<i64>, D::Error> {
    field(deserializer, |typed| {
        whole(typed)
            .ok_or_else(|| format!("{typed} is not an id: write a whole number, such as 5554"))
    })
}

fn whole(typed: &Value) -> Option<i64> {
    match typed {
        Value::Integer(number) => Some(*number),
        Value::String(text) => text.trim().parse().ok(),
        _ => None,
    }
}
