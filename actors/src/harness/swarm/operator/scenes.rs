//! Scripted recoveries, for the negative controls of rules that the seeded ones rarely need. Each
//! fails if an acknowledged write is lost, or replicas in sync differ.

use super::RecoveryRun;
use crate::harness::{Cluster, Config, Failure, Rng};
use simpledynamo_protocol::ring::NodeId;

/// Starts a cluster whose ballots and epochs have advanced. Returns the replicas of `k0`, too.
fn start(mut config: Config, nodes: usize) -> Result<(RecoveryRun, [NodeId; 3]), Failure> {
    config.nodes.truncate(nodes);
    let rng = Rng::new(config.seed, 0);
    let mut run = RecoveryRun::start(config, rng)?;
    run.restart_each()?;
    let replicas = run.t.holders("k0")?.try_into().map_err(|_| run.t.failure("too few nodes"))?;
    Ok((run, replicas))
}

fn force_loss(run: &mut RecoveryRun, wiped: [NodeId; 2], intact: NodeId) -> Result<(), Failure> {
    run.t.crash(intact);
    wiped.into_iter().for_each(|node| run.t.boot(node, true));
    for node in wiped {
        run.wait(1_000)?;
        run.accept_loss(node, true)?;
    }
    run.wait(3_000)
}

/// Clients write after a forced loss, and then the intact replica returns.
pub fn the_intact_replica_returns_late(config: Config) -> Result<(), Failure> {
    let (mut run, [first, second, intact]) = start(config, 3)?;
    force_loss(&mut run, [first, second], intact)?;
    run.write_to_running_nodes()?;
    run.recover(false)
}

/// The intact replica learns of its removal from a node that has accepted no loss.
pub fn the_intact_replica_meets_a_bystander(config: Config) -> Result<(), Failure> {
    let (mut run, [first, second, intact]) = start(config, 5)?;
    force_loss(&mut run, [first, second], intact)?;
    run.t.remove(intact)?;
    run.t.until_map(|ring| !ring.locate(&"k0".into()).is_voter(intact))?;
    run.t.partition(&[first, second]);
    run.t.boot(intact, false);
    run.wait(5_000)?;
    if run.is_kept("k0") || run.t.stored(intact, "k0").is_some() {
        return Ok(());
    }
    Err(run.t.failure("the only copy of k0 is lost"))
}

/// An empty node meets a volume of an earlier release and founding before it meets a member.
pub fn an_empty_node_meets_an_old_volume(config: Config) -> Result<(), Failure> {
    let (mut run, [old, empty, member]) = start(config, 3)?;
    run.crash_all();
    run.downgrade()?;
    let volume = run.t.copy_directory(old);
    run.start_in_any_order(&run.t.ids())?;
    run.until_healthy()?;
    run.write()?;
    run.crash_all();
    run.attach(old, volume.as_ref());
    run.t.boot(empty, true);
    run.wait(1_000)?;
    run.t.boot(member, false);
    run.wait(5_000)?;
    run.check_reads(false, false)
}
