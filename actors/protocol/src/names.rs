//! Named enums: the `names!` macro, for enums whose variants appear in logs and metrics.

/// Defines a fieldless enum with a text for each variant, and implements `ALL`, `name` and
/// [`FromStr`](std::str::FromStr).
#[macro_export]
macro_rules! names {
    ($(#[$doc:meta])* $name:ident { $($(#[$of:meta])* $variant:ident = $text:literal),+ $(,)? }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum $name { $($(#[$of])* $variant),+ }

        impl $name {
            /// All variants, in order.
            pub const ALL: &'static [$name] = &[$($name::$variant),+];

            /// The variant's name in logs and metrics.
            #[must_use]
            pub fn name(self) -> &'static str {
                match self { $($name::$variant => $text),+ }
            }
        }

        impl ::std::str::FromStr for $name {
            type Err = String;

            fn from_str(text: &str) -> Result<$name, String> {
                match text {
                    $($text => Ok($name::$variant),)+
                    _ => Err(format!(concat!("\"{}\" is not a valid ", stringify!($name)), text)),
                }
            }
        }
    };
}
