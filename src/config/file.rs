//! The serde model of `cluster.toml`, before validation.
//!
//! Values keep their spans, so that [`super::validate`] can point at them. Unknown fields are
//! errors, so that a misspelled limit does not silently keep its default.

use super::{
    deserialize::{choice, count, id, text, texts},
    units::{SizeText, TimeText},
};
use serde::Deserialize;
use toml::Spanned;

pub(super) type Setting<T> = Option<Spanned<T>>;

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ClusterFile {
    #[serde(default, deserialize_with = "text")]
    pub(super) name: Setting<String>,
    #[serde(default, deserialize_with = "choice")]
    pub(super) replication: Setting<String>,
    #[serde(default, deserialize_with = "choice")]
    pub(super) placement: Setting<String>,
    #[serde(default, deserialize_with = "texts")]
    pub(super) groups: Setting<Vec<String>>,
    #[serde(default, deserialize_with = "count")]
    pub(super) replicas: Setting<u32>,
    #[serde(default, deserialize_with = "count")]
    pub(super) read_quorum: Setting<u32>,
    #[serde(default, deserialize_with = "count")]
    pub(super) write_quorum: Setting<u32>,
    #[serde(default, deserialize_with = "choice")]
    pub(super) reads: Setting<String>,
    #[serde(default, deserialize_with = "texts")]
    pub(super) patient_libraries: Setting<Vec<String>>,
    #[serde(default, deserialize_with = "texts")]
    pub(super) patient_keys: Setting<Vec<String>>,
    pub(super) hello_as_redis: Setting<bool>,
    pub(super) request_timeout: Setting<TimeText>,
    pub(super) hedge_after: Setting<TimeText>,
    pub(super) deadline: Setting<TimeText>,
    pub(super) tombstone_grace: Setting<TimeText>,
    pub(super) stop_timeout: Setting<TimeText>,
    #[serde(default, deserialize_with = "choice")]
    pub(super) durability: Setting<String>,
    #[serde(default, deserialize_with = "choice")]
    pub(super) sync_method: Setting<String>,
    #[serde(default, deserialize_with = "count")]
    pub(super) workers: Setting<u32>,
    #[serde(default, deserialize_with = "texts")]
    pub(super) secret: Setting<Vec<String>>,
    #[serde(default, deserialize_with = "texts")]
    pub(super) password: Setting<Vec<String>>,
    #[serde(default, deserialize_with = "text")]
    pub(super) users: Setting<String>,
    pub(super) tls: Setting<TlsFile>,
    #[serde(default)]
    pub(super) limits: LimitsFile,
    #[serde(default)]
    pub(super) logging: LoggingFile,
    #[serde(default)]
    pub(super) node: Vec<Spanned<NodeFile>>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct TlsFile {
    #[serde(default, deserialize_with = "text")]
    pub(super) certificate: Setting<String>,
    #[serde(default, deserialize_with = "text")]
    pub(super) key: Setting<String>,
    #[serde(default, deserialize_with = "text")]
    pub(super) authority: Setting<String>,
    #[serde(default)]
    pub(super) client_certificates: bool,
    #[serde(default)]
    pub(super) plain: bool,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct LimitsFile {
    pub(super) value_bytes: Setting<SizeText>,
    pub(super) key_bytes: Setting<SizeText>,
    pub(super) frame_bytes: Setting<SizeText>,
    pub(super) peer_bytes: Setting<SizeText>,
    #[serde(default, deserialize_with = "count")]
    pub(super) requests: Setting<u32>,
    #[serde(default, deserialize_with = "count")]
    pub(super) clients: Setting<u32>,
    pub(super) client_output_bytes: Setting<SizeText>,
    pub(super) cache_bytes: Setting<SizeText>,
    #[serde(default, deserialize_with = "count")]
    pub(super) coordinators: Setting<u32>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct LoggingFile {
    #[serde(default, deserialize_with = "choice")]
    pub(super) level: Setting<String>,
    #[serde(default, deserialize_with = "choice")]
    pub(super) flow: Setting<String>,
    pub(super) flow_slow: Setting<TimeText>,
    #[serde(default, deserialize_with = "count")]
    pub(super) flow_one_in: Setting<u32>,
    pub(super) flow_memory: Setting<SizeText>,
    pub(super) flow_files: Setting<SizeText>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct NodeFile {
    #[serde(default, deserialize_with = "id")]
    pub(super) id: Setting<i64>,
    #[serde(default, deserialize_with = "text")]
    pub(super) client: Setting<String>,
    #[serde(default, deserialize_with = "text")]
    pub(super) peer: Setting<String>,
    #[serde(default, deserialize_with = "text")]
    pub(super) http: Setting<String>,
    #[serde(default, deserialize_with = "text")]
    pub(super) cluster: Setting<String>,
    #[serde(default, deserialize_with = "text")]
    pub(super) sentinel: Setting<String>,
    #[serde(default, deserialize_with = "text")]
    pub(super) zone: Setting<String>,
    #[serde(default, deserialize_with = "count")]
    pub(super) weight: Setting<u32>,
    #[serde(default, deserialize_with = "text")]
    pub(super) announce_client: Setting<String>,
    #[serde(default, deserialize_with = "text")]
    pub(super) announce_cluster: Setting<String>,
    #[serde(default, deserialize_with = "text")]
    pub(super) announce_sentinel: Setting<String>,
}
