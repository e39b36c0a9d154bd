//! Request index: finds the requests that a flow record serves, by following the records' causes.

use super::{Event, Record, RecordId};
use simpledynamo_base::common::maps::FastMap;
use simpledynamo_protocol::record::dedup::OpId;
use smallvec::SmallVec;
use std::collections::VecDeque;

/// The most records whose request ids are cached: about one second's worth under full load.
const REMEMBERED_MAX: usize = 65_536;

pub(crate) type Requests = SmallVec<OpId, 1>;

#[derive(Default)]
pub struct RequestIndex {
    requests: FastMap<RecordId, Requests>,
    /// The keys of `requests`, oldest first.
    order: VecDeque<RecordId>,
}

impl RequestIndex {
    pub fn requests_of(&self, record: &Record) -> Requests {
        if record.request.seq != 0 {
            return SmallVec::from([record.request]);
        }
        let inherited = self.requests.get(&record.cause).or(self.requests.get(&record.message));
        inherited.cloned().unwrap_or_default()
    }

    /// Returns the requests of `record`, and caches them for the records that it causes.
    pub fn add(&mut self, id: RecordId, record: &Record) -> Requests {
        let requests = self.requests_of(record);
        match record.event {
            Event::Join | Event::Batch if record.cause.is_some() => {
                let round = self.requests.get_mut(&record.cause);
                round.into_iter().for_each(|round| round.push(record.request));
            }
            _ if requests.is_empty() => {}
            // Later records refer to a received message by the id of its send record.
            Event::Receive => self.remember(record.message, requests.clone()),
            _ => self.remember(id, requests.clone()),
        }
        requests
    }

    fn remember(&mut self, id: RecordId, requests: Requests) {
        if self.requests.insert(id, requests).is_none() {
            self.order.push_back(id);
        }
        if self.order.len() > REMEMBERED_MAX
            && let Some(oldest) = self.order.pop_front()
        {
            self.requests.remove(&oldest);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_is_bounded() {
        let mut index = RequestIndex::default();
        for seq in 1..2 * REMEMBERED_MAX as u64 {
            let request = OpId { seq, ..Record::BLANK.request };
            index.add(RecordId { seq, ..RecordId::NONE }, &Record { request, ..Record::BLANK });
        }
        assert_eq!((index.requests.len(), index.order.len()), (REMEMBERED_MAX, REMEMBERED_MAX));
    }
}
