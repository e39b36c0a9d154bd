//! Error codes: the first word of an error, and its meaning for the failed write.
//!
//! A script may write and then reply with any error. Such a reply is the script's result, so no
//! caller may classify it here to decide on a retry.

use std::fmt;

/// Defines the variants together with their parser, which therefore misses none.
macro_rules! error_codes {
    ($($code:ident = $word:literal,)*) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum ErrorCode {
            $($code,)*
        }

        impl ErrorCode {
            /// `None` for the other errors with which a command rejects its arguments or its key.
            #[must_use]
            pub fn of(error: &str) -> Option<ErrorCode> {
                match error.split(' ').next()? {
                    $($word => Some(ErrorCode::$code),)*
                    _ => None,
                }
            }
        }

        impl fmt::Display for ErrorCode {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(match self {
                    $(ErrorCode::$code => $word,)*
                })
            }
        }
    };
}

error_codes! {
    Unknown = "UNKNOWN",
    NoQuorum = "NOQUORUM",
    Busy = "BUSY",
    Oom = "OOM",
    Loading = "LOADING",
    Refused = "REFUSED",
    WrongType = "WRONGTYPE",
    BusyKey = "BUSYKEY",
}

impl ErrorCode {
    /// Whether the write may have been applied, or may still be. If not, a retry is safe.
    #[must_use]
    #[deny(clippy::wildcard_enum_match_arm)]
    pub fn may_have_applied(self) -> bool {
        match self {
            ErrorCode::Unknown => true,
            ErrorCode::NoQuorum
            | ErrorCode::Busy
            | ErrorCode::Oom
            | ErrorCode::Loading
            | ErrorCode::Refused
            | ErrorCode::WrongType
            | ErrorCode::BusyKey => false,
        }
    }

    #[must_use]
    pub fn matches(self, error: &str) -> bool {
        ErrorCode::of(error) == Some(self)
    }
}

/// [`ErrorCode::may_have_applied`] for an error's text.
#[must_use]
pub fn may_have_applied(error: &str) -> bool {
    ErrorCode::of(error).is_some_and(ErrorCode::may_have_applied)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_whole_first_word_is_the_code() {
        for word in "UNKNOWN NOQUORUM BUSY OOM LOADING REFUSED WRONGTYPE BUSYKEY".split(' ') {
            for error in [word.to_owned(), format!("{word} key: UNKNOWN NOQUORUM")] {
                assert_eq!(ErrorCode::of(&error).unwrap().to_string(), word);
                assert_eq!(may_have_applied(&error), word == "UNKNOWN");
            }
        }
        for error in ["", "BUSYGROUP exists", "ERR UNKNOWN", " UNKNOWN", "unknown"] {
            assert_eq!(ErrorCode::of(error), None, "{error}");
        }
    }
}
