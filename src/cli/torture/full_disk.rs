//! The `disk` fault: a node's disk stays nearly full across a restart.
//!
//! The node's directory moves to a small tmpfs, where a ballast file takes most of the free space.
//! The tmpfs is mounted in the user namespace of a helper process, which needs no privileges, and
//! the node reaches it through `/proc/PID/cwd`. The node must keep its store through all restarts.

use super::{super::Failure, TortureState, faults::wait, startup::restart};
use crate::{
    local::client::{Client, Reply},
    processes::fleet::{Fleet, POLL_INTERVAL, WAIT_TIMEOUT, status_of},
};
use simpledynamo_actors::platform::{self, procfs};
use simpledynamo_protocol::ring::{NodeId, Ring};
use std::{
    fs::{self, File},
    io::{self, Read},
    os::unix::{fs::symlink, process::CommandExt},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::Duration,
};
use tokio::{task::spawn_blocking, time::sleep};

/// The size of the tmpfs is this many bytes plus twice the size of the node's directory.
const SPARE_BYTES: u64 = 192 << 20;

/// A private tmpfs. It exists until this value is dropped or this process ends.
pub(super) struct SmallDisk {
    helper: Child,
    root: PathBuf,
    /// The space that the ballast file leaves free: less than any store reserves for compactions.
    free_bytes: u64,
    /// The original path of the directory that was moved here.
    borrowed: Option<PathBuf>,
}

impl SmallDisk {
    /// Mounts a tmpfs over `dir`, visible to the helper only. Fails without user namespaces.
    pub(super) fn mount(dir: &Path, size: u64) -> io::Result<SmallDisk> {
        let processes = procfs::path("").ok_or(io::Error::other("a private tmpfs needs Linux"))?;
        let script = r#"mount -t tmpfs -o "size=$1" tmpfs "$0" && cd "$0" && echo && read -r _"#;
        let mut command = Command::new("unshare");
        command.args(["--mount", "--map-root-user", "sh", "-c", script]).arg(dir);
        command.arg(size.to_string()).process_group(0);
        let helper = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());
        let helper = helper.spawn()?;
        let root = processes.join(format!("{}/cwd", helper.id()));
        let free_bytes = (size / 10).min(48 << 20);
        let mut disk = SmallDisk { helper, root, free_bytes, borrowed: None };
        match disk.helper.stdout.take().map(|mut out| out.read_exact(&mut [0])) {
            Some(Ok(())) => Ok(disk),
            _ => Err(io::Error::other("`unshare --mount --map-root-user` cannot mount a tmpfs")),
        }
    }

    /// Moves `dir` to a new tmpfs and leaves a symbolic link in its place.
    fn holding(dir: PathBuf) -> io::Result<SmallDisk> {
        let size = 2 * bytes_below(&dir)? + SPARE_BYTES;
        let mut disk = SmallDisk::mount(dir.parent().unwrap_or(&dir), size)?;
        move_dir(&dir, &disk.root.join("node"))?;
        symlink(disk.root.join("node"), disk.borrowed.insert(dir))?;
        Ok(disk)
    }

    fn move_back(&mut self) -> io::Result<()> {
        let Some(dir) = self.borrowed.take() else { return Ok(()) };
        fs::remove_file(&dir)?;
        move_dir(&self.root.join("node"), &dir)
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // Best effort: a failed run keeps the node's log and data for inspection.
        let _ = self.move_back();
        let _ = self.helper.kill();
        let _ = self.helper.wait();
    }
}

fn bytes_below(path: &Path) -> io::Result<u64> {
    if !path.is_dir() {
        return Ok(path.metadata()?.len());
    }
    fs::read_dir(path)?.map(|entry| bytes_below(&entry?.path())).sum()
}

/// Moves a directory with `mv`, which crosses file systems, unlike `fs::rename`.
fn move_dir(from: &Path, to: &Path) -> io::Result<()> {
    let output = Command::new("mv").arg(from).arg(to).process_group(0).output()?;
    let error = || io::Error::other(String::from_utf8_lossy(&output.stderr).into_owned());
    output.status.success().then_some(()).ok_or_else(error)
}

/// Runs file operations on another thread, so that the clients continue.
async fn unblock<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    spawn_blocking(work).await.map_err(io::Error::other)?
}

/// Keeps a node's disk nearly full for `duration`, restarts the node, and waits `duration` again.
/// The restart uses SIGTERM if `graceful`, and SIGKILL otherwise.
pub(super) async fn inject(
    shared: &TortureState,
    fleet: &mut Fleet,
    node: usize,
    duration: Duration,
    graceful: bool,
) -> Result<(), Failure> {
    let Some(id) = shared.cluster.nodes.get(node).map(|node| node.id) else { return Ok(()) };
    let dir = shared.dir.join("data").join(id.to_string());
    fleet.terminate(node).await?;
    let mut disk = unblock(move || SmallDisk::holding(dir)).await?;
    for graceful in [graceful, false] {
        restart(shared, fleet, node).await?;
        let nearly_full = async {
            while !status_of(&shared.cluster, node)
                .await
                .is_some_and(|page| page.disk_short.is_some() && page.disk_free <= disk.free_bytes)
            {
                sleep(POLL_INTERVAL).await;
            }
            wait(shared, duration).await;
        };
        let what = format!("node {id} reports its nearly full disk");
        tokio::select! {
            result = fleet.until(&what, nearly_full) => result?,
            error = keep_full(&disk) => return Err(error.into()),
        }
        if graceful {
            fleet.terminate(node).await?;
        } else {
            fleet.kill(node)?;
            fleet.reap(node)?;
        }
    }
    unblock(move || disk.move_back()).await?;
    restart(shared, fleet, node).await?;
    fleet.ready(node).await?;
    let what = format!("all nodes accept writes for node {id} again");
    let damage = fleet.until(&what, recovered(shared, node)).await?;
    damage.map_or(Ok(()), |warning| {
        Err(Failure::new(format!("node {id} lost its store on a nearly full disk: {warning}")))
    })
}

/// Keeps resizing the ballast file, so that the disk stays nearly full. Returns only on an error.
async fn keep_full(disk: &SmallDisk) -> io::Error {
    loop {
        let (root, free_bytes) = (disk.root.clone(), disk.free_bytes);
        if let Err(error) = unblock(move || fill(&root, free_bytes)).await {
            return error;
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Resizes the ballast so that `free_bytes` remain, whatever the node has written or freed.
fn fill(root: &Path, free_bytes: u64) -> io::Result<()> {
    let ballast = File::options().create(true).append(true).open(root.join("ballast"))?;
    let (disk, old) = (platform::disk_space(root)?, ballast.metadata()?.len());
    let new = (old + disk.free).saturating_sub(free_bytes);
    if new <= old {
        return ballast.set_len(new);
    }
    platform::allocate(&ballast, new - old)
}

/// Returns a key that the node coordinates, or else one that it stores, or else any key. After ring
/// changes, a node may be the head of no chain.
fn probe_key(ring: &Ring, id: NodeId) -> String {
    const CANDIDATES: u32 = 1_000;
    let rank = |key: &String| ring.replicas_of(key.as_bytes()).iter().position(|it| *it == id);
    let keys = (0..CANDIDATES).map(|number| format!("disk-probe:{number}"));
    keys.min_by_key(|key| rank(key).unwrap_or(usize::MAX)).unwrap_or_default()
}

/// Waits until a write that `node` stores succeeds through every node, so that no node still
/// considers the disk full. Returns the node's warning about a damaged store, if any.
async fn recovered(shared: &TortureState, node: usize) -> Option<String> {
    let key = probe_key(&shared.ring.borrow(), shared.cluster.nodes.get(node)?.id);
    for peer in &shared.cluster.nodes {
        let write = async || {
            let mut client = Client::connect(peer, shared.password()).await?;
            client.call(&[b"SET", key.as_bytes(), b"1"], WAIT_TIMEOUT).await
        };
        while !matches!(write().await, Ok(Reply::Simple(_))) {
            sleep(POLL_INTERVAL).await;
        }
    }
    loop {
        match status_of(&shared.cluster, node).await {
            Some(page) => return page.store_damaged,
            None => sleep(POLL_INTERVAL).await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_coordinates_no_range_has_a_probe_key() {
        let id = NodeId(1);
        let replicas = |ring: &Ring| ring.replicas_of(probe_key(ring, id).as_bytes());
        let first = Ring::new((1..=5).map(NodeId), 3);
        assert_eq!(replicas(&first).first(), Some(&id));
        let mut map = first.map().clone();
        map.ranges.iter_mut().for_each(|range| range.replicas.sort_by_key(|it| *it == id));
        assert_eq!(replicas(&Ring::of(map).unwrap()).last(), Some(&id));
    }
}
