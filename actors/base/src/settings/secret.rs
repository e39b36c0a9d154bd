//! Secrets and passwords: redacted in debug output, and compared in constant time.

use std::fmt;

/// A string that `Debug` does not print.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(pub String);

impl Secret {
    /// Whether `given` equals the secret. The time depends only on the length of `given`, which is
    /// compared against the secret repeated.
    #[must_use]
    pub fn is(&self, given: &[u8]) -> bool {
        let right = self.0.as_bytes();
        let both = given.iter().zip(right.iter().cycle());
        let differences = both.fold(0, |seen, (given, right)| seen | (given ^ right));
        std::hint::black_box(differences) == 0 && right.len() == given.len()
    }
}

impl From<&str> for Secret {
    fn from(text: &str) -> Secret {
        Secret(text.to_owned())
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(hidden)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_exact_text_matches() {
        let secret = Secret::from("secret");
        assert!(secret.is(b"secret"));
        for wrong in ["", "s", "secre", "secreT", "secretsecret", "secrets"] {
            assert!(!secret.is(wrong.as_bytes()), "{wrong}");
        }
        assert!(!Secret::from("").is(b"s"));
        assert_eq!(format!("{secret:?}"), "(hidden)");
    }
}
