//! `cluster.toml` as typed: what serde can tell, with the place of every value.
//!
//! Nothing is decided here. Values keep their spans, so that a finding of [`super::check`] can point
//! at what was typed; unknown fields are errors, for a misspelt limit must not pass as its default.

use super::{
    forms::{choice, count, id, text, texts},
    units::{SizeText, TimeText},
};
use serde::Deserialize;
use toml::Spanned;

/// An optional value and its place.
pub(super) type Typed<T> = Option<Spanned<T>>;

/// The whole file.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ClusterFile {
    #[serde(default, deserialize_with = "choice")]
    pub(super) replication: Typed<String>,
    #[serde(default, deserialize_with = "count")]
    pub(super) replicas: Typed<u32>,
    #[serde(default, deserialize_with = "count")]
    pub(super) read_quorum: Typed<u32>,
    #[serde(default, deserialize_with = "count")]
    pub(super) write_quorum: Typed<u32>,
    pub(super) request_timeout: Typed<TimeText>,
    pub(super) hedge_after: Typed<TimeText>,
    pub(super) deadline: Typed<TimeText>,
    pub(super) tombstone_grace: Typed<TimeText>,
    #[serde(default, deserialize_with = "choice")]
    pub(super) durability: Typed<String>,
    #[serde(default, deserialize_with = "choice")]
    pub(super) sync_method: Typed<String>,
    #[serde(default, deserialize_with = "count")]
    pub(super) workers: Typed<u32>,
    #[serde(default, deserialize_with = "texts")]
    pub(super) secret: Typed<Vec<String>>,
    #[serde(default, deserialize_with = "texts")]
    pub(super) password: Typed<Vec<String>>,
    #[serde(default, deserialize_with = "text")]
    pub(super) users: Typed<String>,
    pub(super) tls: Typed<TlsFile>,
    #[serde(default)]
    pub(super) limits: LimitsFile,
    #[serde(default)]
    pub(super) logging: LoggingFile,
    #[serde(default)]
    pub(super) node: Vec<Spanned<NodeFile>>,
}

/// `[tls]`.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct TlsFile {
    #[serde(default, deserialize_with = "text")]
    pub(super) certificate: Typed<String>,
    #[serde(default, deserialize_with = "text")]
    pub(super) key: Typed<String>,
    #[serde(default, deserialize_with = "text")]
    pub(super) authority: Typed<String>,
    #[serde(default)]
    pub(super) client_certificates: bool,
    #[serde(default)]
    pub(super) plain: bool,
}

/// `[limits]`.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct LimitsFile {
    pub(super) value_bytes: Typed<SizeText>,
    pub(super) key_bytes: Typed<SizeText>,
    pub(super) frame_bytes: Typed<SizeText>,
    pub(super) peer_bytes: Typed<SizeText>,
    #[serde(default, deserialize_with = "count")]
    pub(super) requests: Typed<u32>,
    #[serde(default, deserialize_with = "count")]
    pub(super) clients: Typed<u32>,
    pub(super) client_output_bytes: Typed<SizeText>,
    pub(super) cache_bytes: Typed<SizeText>,
    #[serde(default, deserialize_with = "count")]
    pub(super) coordinators: Typed<u32>,
}

/// `[logging]`.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct LoggingFile {
    #[serde(default, deserialize_with = "choice")]
    pub(super) level: Typed<String>,
    #[serde(default, deserialize_with = "choice")]
    pub(super) flow: Typed<String>,
    pub(super) flow_slow: Typed<TimeText>,
    #[serde(default, deserialize_with = "count")]
    pub(super) flow_one_in: Typed<u32>,
    pub(super) flow_memory: Typed<SizeText>,
    pub(super) flow_files: Typed<SizeText>,
}

/// One `[[node]]`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct NodeFile {
    #[serde(default, deserialize_with = "id")]
    pub(super) id: Typed<i64>,
    #[serde(default, deserialize_with = "text")]
    pub(super) client: Typed<String>,
    #[serde(default, deserialize_with = "text")]
    pub(super) peer: Typed<String>,
    #[serde(default, deserialize_with = "text")]
    pub(super) http: Typed<String>,
}
