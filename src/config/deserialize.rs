//! Lenient deserializers: numbers may be quoted, and keywords are case-insensitive. Errors show the
//! expected form.

use super::file::Setting;
use serde::{Deserialize, Deserializer, de::Error as _};
use toml::{Spanned, Value};

/// Deserializes one field with `convert`, and keeps its span.
fn field<'de, D: Deserializer<'de>, T>(
    deserializer: D,
    convert: fn(&Value) -> Result<T, String>,
) -> Result<Setting<T>, D::Error> {
    let raw = Spanned::<Value>::deserialize(deserializer)?;
    let read = convert(raw.get_ref()).map_err(D::Error::custom)?;
    Ok(Some(Spanned::new(raw.span(), read)))
}

pub(super) fn text<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Setting<String>, D::Error> {
    field(deserializer, |raw| match raw {
        Value::String(text) => Ok(text.clone()),
        other => Err(format!("{other} is not text: write it in quotes, such as \"{other}\"")),
    })
}

/// Reads a string or an array of strings. The value may be a secret, so errors do not quote it.
pub(super) fn texts<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Setting<Vec<String>>, D::Error> {
    field(deserializer, |raw| {
        let texts = match raw {
            Value::Array(secrets) => {
                secrets.iter().map(|one| one.as_str().map(str::to_owned)).collect()
            }
            one => one.as_str().map(|one| vec![one.to_owned()]),
        };
        texts.ok_or_else(|| {
            "this is not text: write it in quotes, or several as [\"…\", \"…\"]".to_owned()
        })
    })
}

/// Reads a keyword, and converts it to lowercase.
pub(super) fn choice<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Setting<String>, D::Error> {
    field(deserializer, |raw| match raw {
        Value::String(text) => Ok(text.trim().to_lowercase()),
        other => Err(format!("{other} is not a word: write one in quotes, such as \"info\"")),
    })
}

pub(super) fn count<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Setting<u32>, D::Error> {
    field(deserializer, |raw| {
        let number = integer(raw).and_then(|number| u32::try_from(number).ok());
        number.ok_or_else(|| format!("{raw} is not a count: write a whole number, such as 3"))
    })
}

pub(super) fn id<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Setting<i64>, D::Error> {
    field(deserializer, |raw| {
        integer(raw)
            .ok_or_else(|| format!("{raw} is not an id: write a whole number, such as 5554"))
    })
}

fn integer(raw: &Value) -> Option<i64> {
    match raw {
        Value::Integer(number) => Some(*number),
        Value::String(text) => text.trim().parse().ok(),
        _ => None,
    }
}
