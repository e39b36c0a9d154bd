//! Log targets. A module logs under the path at which `simpledynamo` or `simpledynamo_actors`
//! exports it, so that a filter in `RUST_LOG` does not depend on the division into packages.

use std::borrow::Cow;

/// The path of a module within its package, and its exported path. The first match counts.
const EXPORTS: &[(&str, &str)] = &[
    ("simpledynamo_base", "simpledynamo_actors"),
    ("simpledynamo_bridge::flow", "simpledynamo_actors::flow"),
    ("simpledynamo_bridge", "simpledynamo_actors::bridge"),
    ("simpledynamo_config::catalog", "simpledynamo::catalog"),
    ("simpledynamo_config::client", "simpledynamo::client"),
    ("simpledynamo_config::common", "simpledynamo::common"),
    ("simpledynamo_config::tls", "simpledynamo::tls"),
    ("simpledynamo_config::users", "simpledynamo::users"),
    ("simpledynamo_config", "simpledynamo::config"),
    ("simpledynamo_resp", "simpledynamo::resp"),
    ("simpledynamo_storage", "simpledynamo_actors::storage"),
];

pub(crate) fn exported(target: &str) -> Cow<'_, str> {
    let renamed = EXPORTS.iter().find_map(|(own, exported)| {
        let rest = target.strip_prefix(own)?;
        (rest.is_empty() || rest.starts_with("::")).then(|| format!("{exported}{rest}"))
    });
    renamed.map_or(Cow::Borrowed(target), Cow::Owned)
}

#[cfg(test)]
mod tests {
    use crate::{Level, LevelFilter, Log, LogSink, Metadata, Record};
    use std::{
        io,
        sync::{Arc, Mutex},
    };

    /// The last target that was filtered or written.
    #[derive(Default)]
    struct LastTarget(Mutex<String>);

    impl LastTarget {
        fn take(&self) -> String {
            std::mem::take(&mut self.0.lock().unwrap())
        }
    }

    impl Log for LastTarget {
        fn enabled(&self, metadata: &Metadata<'_>) -> bool {
            *self.0.lock().unwrap() = metadata.target().to_owned();
            true
        }

        fn log(&self, record: &Record<'_>) {
            self.enabled(record.metadata());
        }

        fn flush(&self) {}
    }

    impl LogSink for LastTarget {
        fn set_level(&self, _: LevelFilter) {}

        fn reopen(&self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn filters_and_records_have_the_exported_path() {
        let last = Arc::new(LastTarget::default());
        crate::install(last.clone());
        crate::raise_sink_level(LevelFilter::Info);
        for (module, target) in [
            ("simpledynamo_base::common::clock", "simpledynamo_actors::common::clock"),
            ("simpledynamo_bridge::flow::files", "simpledynamo_actors::flow::files"),
            ("simpledynamo_bridge::link", "simpledynamo_actors::bridge::link"),
            ("simpledynamo_config::file", "simpledynamo::config::file"),
            ("simpledynamo_config::tls::peers", "simpledynamo::tls::peers"),
            ("simpledynamo_resp::dispatch", "simpledynamo::resp::dispatch"),
            ("simpledynamo_storage", "simpledynamo_actors::storage"),
            ("simpledynamo_storage::open", "simpledynamo_actors::storage::open"),
            ("simpledynamo_baseball", "simpledynamo_baseball"),
            ("flow", "flow"),
        ] {
            assert!(crate::log_enabled!(target: module, Level::Info));
            assert_eq!(last.take(), target);
            crate::log!(target: module, Level::Info, "a line");
            assert_eq!(last.take(), target);
        }
    }
}
