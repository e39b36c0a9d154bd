//! The error of decoding a state, a row or a message.
//!
//! Its cause follows from the constructor that serde has called, and never from a text.

use postcard::{DeserializerError, UnexpectedEnd};
use serde::de::{self, Unexpected, value::Error as SerdeError};
use simpledynamo_data::entity::{HandlerInput, RefusalCause};
use std::{cell::Cell, fmt};

const OPTION: &str = "an Option";
const WIDER_INTEGER: &str = "a wider integer";
/// A lacked name is cut to this many characters, because a client can send any name.
const NAME_CHARS_MAX: usize = 64;

thread_local!(static RAISED: Cell<u64> = const { Cell::new(0) });

/// The number of errors that types have raised on this thread. It includes those that serde has
/// discarded, as it does for each variant of an untagged enum that does not fit.
pub(super) fn raised() -> u64 {
    RAISED.get()
}

#[derive(Debug)]
pub(in crate::entity) struct DecodeError {
    pub(in crate::entity) text: String,
    pub(in crate::entity) fault: Fault,
    /// Whether a read by position is known to give a wrong value.
    pub(in crate::entity) would_misread: bool,
}

/// The kind of an error. Each carrier decides which kinds become [`Fault::NeedsOtherProgram`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(in crate::entity) enum Fault {
    /// A compatible edit of the type explains the value. `/status` shows what the type lacks.
    NeedsOtherProgram(String),
    MissingField(&'static str),
    /// The type wants a plain value, and gets an `Option`.
    Option,
    /// The type wants a plain value, and gets a unit, which is also MessagePack's `None`.
    Null,
    IntegerTooWide,
    #[default]
    Other,
}

impl DecodeError {
    pub(in crate::entity) fn new(text: impl fmt::Display) -> DecodeError {
        DecodeError { text: text.to_string(), fault: Fault::Other, would_misread: false }
    }

    pub(in crate::entity) fn needs_other_program(
        lacked: &str,
        text: impl fmt::Display,
    ) -> DecodeError {
        DecodeError { fault: Fault::NeedsOtherProgram(lacked.to_owned()), ..DecodeError::new(text) }
    }

    pub(in crate::entity) fn cause(&self, input: HandlerInput) -> RefusalCause {
        match &self.fault {
            Fault::NeedsOtherProgram(lacked) => {
                RefusalCause::UnknownName { input, lacked: lacked.clone() }
            }
            _ => RefusalCause::Undecodable(input),
        }
    }

    pub(super) fn unknown(what: &str, name: &str) -> DecodeError {
        DecodeError::unknown_name(name, format_args!("the type lacks the stored {what} `{name}`"))
    }

    /// The error for a field that the type would drop.
    pub(super) fn dropped(name: &str) -> DecodeError {
        let text = format!("the type lacks the field `{name:.NAME_CHARS_MAX$}`");
        DecodeError::unknown_name(name, text)
    }

    fn raise(self) -> DecodeError {
        RAISED.set(RAISED.get() + 1);
        self
    }

    fn unknown_name(name: &str, text: impl fmt::Display) -> DecodeError {
        let lacked = format!("the field or variant `{name:.NAME_CHARS_MAX$}`");
        DecodeError::needs_other_program(&lacked, text)
    }

    pub(super) fn too_wide(wanted: &dyn de::Expected) -> DecodeError {
        let text = format!("invalid value: an integer of 128 bits, expected {wanted}");
        DecodeError { text, fault: Fault::IntegerTooWide, would_misread: true }
    }

    /// Describes an error in a value without a schema. postcard prints only the names of its variants.
    pub(super) fn by_position(why: &DeserializerError<UnexpectedEnd, !>) -> DecodeError {
        use postcard::DecodeError::{BadBool, BadChar, BadOption, BadUtf8, BadVarint, Pop};
        DecodeError::new(match why {
            DeserializerError::Decode(Pop(_)) => "the bytes end before the value does",
            DeserializerError::Decode(BadVarint) => "an integer is too large for its type",
            DeserializerError::Decode(BadBool) => "a `bool` is neither 0 nor 1",
            DeserializerError::Decode(BadOption) => "the tag of an `Option` is neither 0 nor 1",
            DeserializerError::Decode(BadUtf8 | BadChar) => "a text is not valid UTF-8",
            DeserializerError::UnsupportedDeserAny
            | DeserializerError::UnsupportedDeserIdent
            | DeserializerError::UnsupportedDeserIgnoredAny => {
                "the type needs field names, and the value has none"
            }
            _ => "the type refuses the value",
        })
    }

    /// Classifies an error in a value with a schema. `field` is empty outside of any field.
    pub(super) fn in_postcard(self, field: &str) -> DecodeError {
        match self.fault {
            Fault::NeedsOtherProgram(_) => self,
            Fault::Option => self.lacking(OPTION, field),
            Fault::IntegerTooWide => self.lacking(WIDER_INTEGER, field),
            _ if field.is_empty() => self,
            _ => DecodeError { text: format!("in `{field}`: {self}"), fault: Fault::Other, ..self },
        }
    }

    /// The same for MessagePack.
    pub(super) fn in_message_pack(self, field: &str) -> DecodeError {
        match self.fault {
            Fault::Option | Fault::Null => self.lacking(OPTION, field),
            // `skip_serializing_if` leaves out a `None`.
            Fault::MissingField(missing) => self.lacking(OPTION, missing),
            Fault::IntegerTooWide => self.lacking(WIDER_INTEGER, field),
            Fault::NeedsOtherProgram(_) | Fault::Other => self,
        }
    }

    fn lacking(self, lacked: &str, field: &str) -> DecodeError {
        let lacked = match field {
            "" => lacked.to_owned(),
            _ => format!("{lacked} in `{field:.NAME_CHARS_MAX$}`"),
        };
        let text = format!("the type lacks {lacked}: {self}");
        DecodeError { text, fault: Fault::NeedsOtherProgram(lacked), ..self }
    }
}

/// Whether serde's own visitor of a number expects `wanted`. Its only description is the type's name.
fn is_primitive(wanted: &str, classes: &[char]) -> bool {
    wanted.strip_prefix(classes).is_some_and(|bits| bits == "size" || bits.parse::<u8>().is_ok())
}

impl de::Error for DecodeError {
    fn custom<T: fmt::Display>(text: T) -> DecodeError {
        DecodeError::new(text).raise()
    }

    fn unknown_field(name: &str, known: &'static [&'static str]) -> DecodeError {
        DecodeError::unknown_name(name, SerdeError::unknown_field(name, known)).raise()
    }

    fn unknown_variant(name: &str, known: &'static [&'static str]) -> DecodeError {
        DecodeError::unknown_name(name, SerdeError::unknown_variant(name, known)).raise()
    }

    fn invalid_type(stored: Unexpected<'_>, wanted: &dyn de::Expected) -> DecodeError {
        let wanted = wanted.to_string();
        // By position, a string's length would become the number, and the reverse.
        let would_misread = match stored {
            Unexpected::Str(_) => is_primitive(&wanted, &['i', 'u', 'f']),
            Unexpected::Signed(_) | Unexpected::Unsigned(_) => wanted == "a string",
            _ => false,
        };
        let fault = match stored {
            Unexpected::Option => Fault::Option,
            Unexpected::Unit => Fault::Null,
            _ => Fault::Other,
        };
        let text = format!("invalid type: {stored}, expected {wanted}");
        DecodeError { text, fault, would_misread }.raise()
    }

    fn invalid_value(stored: Unexpected<'_>, wanted: &dyn de::Expected) -> DecodeError {
        let wanted = wanted.to_string();
        let is_too_wide = matches!(stored, Unexpected::Signed(..=-1 | 1..) | Unexpected::Unsigned(1..))
            && is_primitive(wanted.trim_start_matches("a nonzero "), &['i', 'u']);
        DecodeError {
            text: format!("invalid value: {stored}, expected {wanted}"),
            fault: if is_too_wide { Fault::IntegerTooWide } else { Fault::Other },
            would_misread: true,
        }
        .raise()
    }

    fn missing_field(name: &'static str) -> DecodeError {
        let fault = Fault::MissingField(name);
        DecodeError { fault, ..DecodeError::new(SerdeError::missing_field(name)) }.raise()
    }
}

impl fmt::Display for DecodeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl std::error::Error for DecodeError {}
