//! Merged log: the lines of all nodes in a data directory in time order, for `logs` and `up`.

use super::{ClusterPaths, log_tail::LogTail};
use crate::common::{log_line::LogLine, out, printable::printable_lines};
use simpledynamo_protocol::ring::NodeId;
use std::{
    collections::BTreeMap,
    fs, io,
    sync::mpsc::{self, RecvTimeoutError},
    thread,
    time::Duration,
};

/// Lines are held back for one interval, so that earlier lines of slower nodes can be sorted in.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long `up` waits on exit for the last lines to be printed.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// Reads and merges the logs, including those of nodes that start later.
pub(crate) struct LogMerger {
    paths: ClusterPaths,
    logs: BTreeMap<NodeId, NodeLog>,
    /// Sorted by time.
    held: Vec<TimedLine>,
}

struct NodeLog {
    tail: LogTail,
    /// The last time in the log. It also places a line without a time, such as a panic message.
    time: String,
}

impl From<LogTail> for NodeLog {
    fn from(tail: LogTail) -> NodeLog {
        NodeLog { tail, time: String::new() }
    }
}

struct TimedLine {
    time: String,
    text: String,
}

impl LogMerger {
    pub(crate) fn at_start(paths: &ClusterPaths) -> LogMerger {
        LogMerger { paths: paths.clone(), logs: BTreeMap::new(), held: Vec::new() }
    }

    fn at_end(paths: &ClusterPaths) -> LogMerger {
        let logs = paths.nodes_with_logs().map(|id| (id, LogTail::at_end(paths.log(id)).into()));
        LogMerger { logs: logs.collect(), ..LogMerger::at_start(paths) }
    }

    /// Reads the new lines that `selects` accepts. Returns the lines that were held back before,
    /// and the new lines that are not later than those. `on_error` is called for each log that
    /// cannot be read.
    pub(crate) fn poll(
        &mut self,
        selects: impl Fn(NodeId, &LogLine<'_>) -> bool,
        mut on_error: impl FnMut(NodeId, io::Error),
    ) -> Vec<String> {
        for id in self.paths.nodes_with_logs() {
            self.logs.entry(id).or_insert_with(|| LogTail::at_start(self.paths.log(id)).into());
        }
        let latest = self.held.last().map(|line| line.time.clone());
        for (id, log) in &mut self.logs {
            for text in log.tail.lines().map_err(|error| on_error(*id, error)).unwrap_or_default() {
                let line = LogLine::parse(&text);
                if let Some(time) = line.time {
                    time.clone_into(&mut log.time);
                }
                if selects(*id, &line) {
                    let prefix =
                        if line.time.is_some() { String::new() } else { format!("{id}: ") };
                    let text = prefix + &printable_lines(&text);
                    self.held.push(TimedLine { time: log.time.clone(), text });
                }
            }
        }
        // The sort is stable, so a node's lines with equal timestamps keep their order.
        self.held.sort_by(|a, b| a.time.cmp(&b.time));
        let due = self.held.partition_point(|line| Some(&line.time) <= latest.as_ref());
        self.held.drain(..due).map(|line| line.text).collect()
    }

    /// Returns the lines that are held back.
    pub(crate) fn flush(&mut self) -> Vec<String> {
        self.held.drain(..).map(|line| line.text).collect()
    }
}

impl ClusterPaths {
    /// Includes the nodes whose directories this user may not read.
    pub(crate) fn nodes_with_logs(&self) -> impl Iterator<Item = NodeId> {
        let entries = fs::read_dir(&self.data_dir).into_iter().flatten().flatten();
        let directories = entries.filter(|entry| entry.path().is_dir());
        let ids = directories.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        ids.filter(|id| self.log(*id).try_exists().unwrap_or(true))
    }
}

pub(crate) fn print(lines: &[String]) -> io::Result<()> {
    lines.chunks(1_024).try_for_each(|chunk| out::line(chunk.join("\n")))
}

/// Prints message lines until it is dropped. It has its own thread, so that a blocked output pipe
/// delays neither the nodes nor the signal handling of `up`.
pub(crate) struct MergedLog {
    stop: mpsc::Sender<()>,
    ended: mpsc::Receiver<()>,
}

impl MergedLog {
    /// Follows the logs from their current ends.
    pub(crate) fn follow(paths: &ClusterPaths) -> io::Result<MergedLog> {
        let mut merger = LogMerger::at_end(paths);
        let ((stop, stopped), (end, ended)) = (mpsc::channel(), mpsc::channel());
        thread::Builder::new().name("merged-log".to_owned()).spawn(move || {
            let _end: mpsc::Sender<()> = end;
            loop {
                let is_last = stopped.recv_timeout(POLL_INTERVAL) != Err(RecvTimeoutError::Timeout);
                // A read error is ignored: the next poll continues at the same file position.
                let mut due = merger.poll(|_, line| line.is_flow(), |_, _| {});
                if is_last {
                    due.extend(merger.flush());
                }
                // If standard output is closed, only this thread ends.
                if print(&due).is_err() || is_last {
                    return;
                }
            }
        })?;
        Ok(MergedLog { stop, ended })
    }
}

impl Drop for MergedLog {
    fn drop(&mut self) {
        // Errors mean that the thread has ended or is blocked on standard output.
        let _ = self.stop.send(());
        let _ = self.ended.recv_timeout(FLUSH_TIMEOUT);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn late_line_of_a_slower_node_is_sorted_in() {
        let dir = tempfile::tempdir().unwrap();
        let paths = ClusterPaths { config: "".into(), data_dir: dir.path().into() };
        let lines = |text: &str| {
            let line =
                |(second, text)| format!("2026-01-31T12:00:0{second}.000Z INFO  1 a: {text}");
            Vec::from_iter(text.split(',').filter_map(|it| it.split_once(' ')).map(line))
        };
        let mut merger = LogMerger::at_end(&paths);
        let mut poll_with_new_node = |id, text| {
            fs::create_dir(paths.node_dir(NodeId(id))).unwrap();
            let log: String = lines(text).into_iter().map(|line| line + "\n").collect();
            fs::write(paths.log(NodeId(id)), log).unwrap();
            merger.poll(|_, _| true, |_, error| panic!("{error}"))
        };
        assert_eq!(poll_with_new_node(1, "3 z,3 a,1 a"), [""; 0]);
        assert_eq!(poll_with_new_node(2, "4 b,2 b"), lines("1 a,2 b,3 z,3 a"));
        assert_eq!(poll_with_new_node(3, ""), lines("4 b"));
    }
}
