//! The error of decoding a state or a message.

use serde::de;
use simpledynamo_data::entity::RefusalCause;
use std::fmt;

#[derive(Debug)]
pub(in crate::entity) struct DecodeError {
    pub(in crate::entity) text: String,
    /// Whether the value has a field or a variant that the type lacks.
    pub(in crate::entity) is_unknown_name: bool,
    /// Whether a read by position is known to give a wrong value.
    pub(in crate::entity) would_misread: bool,
}

impl DecodeError {
    pub(in crate::entity) fn new(text: impl fmt::Display) -> DecodeError {
        DecodeError { text: text.to_string(), is_unknown_name: false, would_misread: false }
    }

    pub(in crate::entity) fn cause(&self) -> RefusalCause {
        if self.is_unknown_name { RefusalCause::UnknownName } else { RefusalCause::Failure }
    }

    pub(super) fn unknown(what: &str, name: &str) -> DecodeError {
        DecodeError {
            text: format!("the type lacks the stored {what} `{name}`"),
            is_unknown_name: true,
            would_misread: false,
        }
    }
}

impl de::Error for DecodeError {
    fn custom<T: fmt::Display>(text: T) -> DecodeError {
        DecodeError::new(text)
    }

    fn unknown_field(name: &str, _: &[&str]) -> DecodeError {
        DecodeError::unknown("field", name)
    }

    fn unknown_variant(name: &str, _: &[&str]) -> DecodeError {
        DecodeError::unknown("variant", name)
    }

    fn invalid_type(stored: de::Unexpected<'_>, wanted: &dyn de::Expected) -> DecodeError {
        let wanted = wanted.to_string();
        // By position, a string's length would become the number, and the reverse.
        let would_misread = match stored {
            de::Unexpected::Str(_) => {
                wanted.strip_prefix(['i', 'u', 'f']).is_some_and(|bits| bits.parse::<u8>().is_ok())
            }
            de::Unexpected::Signed(_) | de::Unexpected::Unsigned(_) => wanted == "a string",
            _ => false,
        };
        let text = format!("invalid type: {stored}, expected {wanted}");
        DecodeError { would_misread, ..DecodeError::new(text) }
    }

    fn invalid_value(stored: de::Unexpected<'_>, wanted: &dyn de::Expected) -> DecodeError {
        DecodeError {
            would_misread: true,
            ..DecodeError::new(format!("invalid value: {stored}, expected {wanted}"))
        }
    }

    fn missing_field(name: &str) -> DecodeError {
        DecodeError::new(format!("the field `{name}` is not stored, and has no #[serde(default)]"))
    }
}

impl fmt::Display for DecodeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl std::error::Error for DecodeError {}
