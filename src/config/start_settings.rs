//! The settings that a node reads only at its start, as text that can be compared with a file.

use super::{Cluster, size, time};
use std::{collections::BTreeMap, fmt::Debug};

impl Cluster {
    pub fn start_settings(&self) -> BTreeMap<String, String> {
        let word = |value: &dyn Debug| format!("{value:?}").to_lowercase();
        let switch = |is_set| if is_set { "set" } else { "none" }.to_owned();
        let mut settings = BTreeMap::from([
            ("name", self.name.clone()),
            ("reads", word(&self.reads)),
            ("request_timeout", time(self.request_timeout)),
            ("hedge_after", time(self.hedge_after)),
            ("deadline", time(self.deadline)),
            ("patient_libraries", format!("{:?}", self.patient_libraries)),
            ("patient_keys", format!("{:?}", self.patient_keys)),
            ("hello_as_redis", self.hello_as_redis.to_string()),
            ("tombstone_grace", time(self.tombstone_grace)),
            ("stop_timeout", time(self.stop_timeout)),
            ("durability", word(&self.durability)),
            ("sync_method", word(&self.sync_method)),
            ("workers", self.workers.to_string()),
            ("users", switch(self.users_file.is_some())),
            ("value_bytes", size(self.limits.value_bytes)),
            ("key_bytes", size(self.limits.key_bytes)),
            ("frame_bytes", size(self.limits.frame_bytes)),
            ("requests", self.limits.requests.to_string()),
            ("clients", self.limits.clients.to_string()),
            ("coordinators", self.limits.coordinators.to_string()),
            ("flow", word(&self.flow.mode)),
            ("flow_slow", time(self.flow.slow)),
            ("flow_one_in", self.flow.one_in.to_string()),
            ("flow_memory", size(self.flow.memory_bytes)),
            ("flow_files", size(usize::try_from(self.flow.file_bytes).unwrap_or(usize::MAX))),
        ]);
        // Their defaults depend on the process.
        if !self.memory.is_reduced() {
            settings.insert("peer_bytes", size(self.limits.peer_bytes));
            settings.insert("client_output_bytes", size(self.limits.client_output_bytes));
            settings.insert("cache_bytes", size(self.limits.cache_bytes));
        }
        settings.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
    }
}
