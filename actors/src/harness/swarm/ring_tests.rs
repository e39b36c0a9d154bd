//! The swarm's cases with ring changes, in which one node gets other settings: a new address, or no
//! entity types. `FROM` and `COUNT` select other seeds.

use super::{
    Case,
    fault::Fault,
    ring::{RingFault, node_id},
};
use crate::{
    entity::EntityTypes,
    harness::{Cluster, Failure, RingChange, Sim, World, ms, ring_changes::ChangeRequest, seed_or},
    settings::address::Address,
};
use simpledynamo_protocol::{
    checker,
    message::status::DATA_FORMAT,
    ring::{
        NodeId,
        map::{self, NodeState, RingNode},
    },
};

const NEW_ADDRESS: &str = "10.0.0.2:13000";

/// `run` returns whether the case has exercised the feature under test.
fn run_cases(
    first: u64,
    is_wanted: fn(&Case) -> bool,
    run: fn(&mut Case) -> Result<bool, Failure>,
) {
    let number = |name, default| std::env::var(name).map_or(default, |it| it.parse().unwrap());
    let cases = (seed_or(number("FROM", first))..)
        .map(Case::draw)
        .filter(Case::changes_ring)
        .filter(is_wanted);
    let (mut failures, mut is_exercised) = (Vec::new(), false);
    for (_, mut case) in (0..number("COUNT", crate::seeds::scaled(6))).zip(cases) {
        match run(&mut case) {
            Ok(exercised) => is_exercised |= exercised,
            Err(failure) => failures.push(format!("{case}\n{failure}")),
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    assert!(is_exercised, "no case has exercised the feature");
}

fn require(t: &Sim, holds: bool, otherwise: &str) -> Result<(), Failure> {
    if holds { Ok(()) } else { Err(t.failure(otherwise)) }
}

fn run_clients(case: &Case, t: &mut Sim) -> Result<(), Failure> {
    let (clients, operations) = case.load();
    case.disturb(t, |t| t.clients(clients).run(case.mix.clone()).operations(operations).map(drop))
}

/// Restarts a node at another address, as `--join` does. The settings of its peers keep the old one.
fn move_node(world: &mut World, id: NodeId) {
    let Some(mut entry) = world.ring().node(id).cloned() else { return };
    NEW_ADDRESS.clone_into(&mut entry.addresses.peer);
    let settings = &mut world.nodes.get_mut(&id).unwrap().settings;
    let mut wire = world.wire.borrow_mut();
    wire.addresses.remove(&settings.listen);
    settings.listen = NEW_ADDRESS.parse().unwrap();
    wire.addresses.insert(settings.listen, id);
    settings.nodes = vec![entry.clone()];
    drop(wire);
    world.boot(id, false);
    announce(world, ChangeRequest::new(RingChange::Join(entry.clone())), entry);
    world.schedule(ms(30_000), move |world| look_up_map(world, id));
    world.schedule(ms(30_000), move |world| edit_files_if_blocked(world, id));
}

/// The map cannot change while the moved node is the only member in sync of the map's chain. The
/// operator must then write the address into the peers' files.
fn edit_files_if_blocked(world: &mut World, moved: NodeId) {
    let range = world.ring().locate(&map::key()).id;
    let is_in_sync = |id: &NodeId| {
        let state = world.nodes[id].disk.member_state(range);
        state.is_some_and(|it| it.is_in_sync(*id))
    };
    if !world.ids().into_iter().filter(is_in_sync).eq([moved]) {
        return;
    }
    for id in world.ids() {
        let peers = &mut world.nodes.get_mut(&id).unwrap().settings.peers;
        if let Some(peer) = peers.iter_mut().find(|peer| peer.id == moved) {
            peer.address = Address::read(NEW_ADDRESS).unwrap();
            world.boot(id, false);
        }
    }
}

/// Restarts a node with the newest map once all peers that it knows have left. A real node keeps
/// asking for that map at the client ports, which the simulator lacks.
fn look_up_map(world: &mut World, id: NodeId) {
    let (ring, known) = (world.ring(), world.wire.borrow().invariants.maps.of(id).unwrap());
    if known.epoch() < ring.epoch() && known.nodes().filter(|it| ring.node(*it).is_some()).eq([id])
    {
        world.boot(id, false);
    }
    let has_moved = known.node(id).is_none_or(|it| it.addresses.peer == NEW_ADDRESS);
    if !has_moved && ring.node(id).is_some() {
        world.schedule(ms(5_000), move |world| look_up_map(world, id));
    }
}

fn announce(world: &mut World, mut request: ChangeRequest, entry: RingNode) {
    if world.ring().node(entry.id).is_some_and(|known| known.addresses != entry.addresses) {
        request.poll(world);
        world.schedule(ms(200), |world| announce(world, request, entry));
    }
}

#[test]
fn new_addresses_and_the_data_format_survive_ring_changes_and_faults() {
    let is_wanted = |it: &Case| it.config.replicas == 3 && !it.is_paged() && !it.has_entities();
    // In the first case, all peers are replaced before the new address is accepted.
    run_cases(185, is_wanted, |case| {
        // The other keepers must be able to decide the new address.
        case.schedule.retain(|it| {
            !matches!(
                it.fault,
                Fault::Wipe { .. }
                    | Fault::LoseTail { .. }
                    | Fault::OlderCopy { .. }
                    | Fault::Ring(RingFault::Replicas(1))
            )
        });
        let (mut t, moved) = (case.config().start(), node_id(1));
        t.change_ring(RingChange::Rate(64 << 20))?;
        t.until_ring_rests()?;
        t.after(ms(case.config.seed % 8 * 300), move |world| move_node(world, moved));
        run_clients(case, &mut t)?;
        let has_moved = t.ring().node(moved).is_none_or(|it| it.addresses.peer == NEW_ADDRESS);
        require(&t, has_moved, "the map has the old address")?;

        // After this restart, only the stored maps have the address.
        t.ids().into_iter().for_each(|id| t.boot(id, false));
        t.heal_and_settle()?;
        let history = t.clients.operations.iter().filter(|it| !super::expires(&it.key));
        let history = history.cloned().collect();
        let history = case.read_all_keys(&mut t, history).map_err(|(_, failure)| failure)?;
        let report = checker::check(&history);
        require(&t, report.wrong.is_empty() && report.unchecked.is_empty(), &report.to_string())?;

        // A newcomer that has not heard all nodes takes the data format from the map.
        let absent = t.ids()[0];
        t.crash(absent);
        t.join(1)?;
        let peers = t.nodes[&NodeId(1)].handle().unwrap().peers;
        require(&t, peers.all_support(DATA_FORMAT), "the newcomer writes an old format")?;
        Ok(t.ring().node(moved).is_some())
    });
}

#[test]
fn entities_survive_ring_changes_that_name_a_node_without_their_type() {
    // In the first case, no member answers the poll before an addition.
    run_cases(780, Case::has_entities, |case| {
        let (mut t, plain) = (case.config().start(), NodeId(1));
        t.join(plain)?;
        t.nodes.get_mut(&plain).unwrap().settings.entities = EntityTypes::NONE;
        t.boot(plain, false);
        t.heal_and_settle()?;
        // The operator's newcomer is the node that has joined and has no ranges.
        run_clients(case, &mut t)?;
        super::check_entities(&mut t).map_err(|(_, failure)| failure)?;
        let state = t.ring().node(plain).map(|node| node.state);
        require(&t, state == Some(NodeState::Joined), "the node without the type was added")?;
        Ok(case.schedule.iter().any(|it| matches!(it.fault, Fault::Ring(RingFault::Add))))
    });
}
