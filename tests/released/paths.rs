//! The paths of releases 0.1.0 and 0.2.0: the documented interface, the types that it takes and
//! returns, the types in their fields and methods, and the messages.
//!
//! These releases did not hide their internal modules, so cargo-semver-checks cannot tell their
//! interface from the rest. `.ci/run semver` covers the later releases.

#![expect(unused_imports, reason = "each path only has to resolve")]

use simpledynamo::processes::{Config as _, Processes as _, Ring as _, processes as _};
use simpledynamo::{
    Cx as _, Entity as _, EntityRef as _, EntityWatch as _, Failed as _, Handle as _,
    JoinError as _, Joining as _, Look as _, Ring as _,
};

use simpledynamo_actors::address::{Address as _, Host as _};
use simpledynamo_actors::bridge::BridgeHandle as _;
use simpledynamo_actors::bridge::net::{Net as _, Tcp as _};
use simpledynamo_actors::clock::Clock as _;
use simpledynamo_actors::conditions::{PeerCondition as _, PeerConditions as _};
use simpledynamo_actors::entity::{
    Cx as _, Entity as _, EntityType as _, EntityTypes as _, Handle as _, Look as _,
    MessageType as _, Takes as _, Unwritable as _, ask as _, ask_once as _, is_handling as _,
    job as _, key as _, look as _, reply as _, state as _,
};
use simpledynamo_actors::flow::Reader as _;
use simpledynamo_actors::harness::collections::{LETTERS as _, whole as _};
use simpledynamo_actors::harness::swarm::{
    Broke as _, Case as _, Figures as _, OPERATIONS_MIN as _, Outcome as _, Selection as _,
    arguments as _, replicated as _, shrink as _, swarm as _,
};
use simpledynamo_actors::harness::{
    Asker as _, Asking as _, Beside as _, Client as _, Clients as _, Clocks as _, Cluster as _,
    Command as _, Config as _, Disk as _, DiskFaults as _, Failure as _, Faults as _, Held as _,
    Id as _, Key as _, LinkFaults as _, Mix as _, Outcome as _, Pairs as _, Partition as _,
    Restart as _, Rng as _, Running as _, Sim as _, Traffic as _, Trigger as _, WALL_START as _,
    When as _, World as _, ms as _, play as _, seed_or as _, sim as _, swarm as _,
};
use simpledynamo_actors::hidden::Hidden as _;
use simpledynamo_actors::messages::{
    AskChosen as _, AskStatus as _, AskTable as _, AskTraffic as _, ChosenPage as _,
    Completed as _, CountKeys as _, Execute as _, LocalGet as _, LocalPage as _, NodeHandle as _,
    Phase as _, RequestFigures as _, ScanPage as _, Standing as _, Status as _, TellAll as _,
    Verdict as _,
};
use simpledynamo_actors::metrics::{
    CommandKind as _, Counter as _, Histogram as _, Metrics as _, Reading as _,
};
use simpledynamo_actors::node::{StartError as _, Stopper as _, start as _};
use simpledynamo_actors::settings::{
    Durability as _, Flow as _, FlowMode as _, Limits as _, Peer as _, Replication as _,
    Settings as _, SyncMethod as _,
};
use simpledynamo_actors::shards::Shards as _;
use simpledynamo_actors::storage::{Durability as _, StoreError as _, SyncMethod as _};

use simpledynamo_data::command::{
    Applied as _, Command as _, Condition as _, Context as _, ExpireIf as _, Expiry as _,
    Reply as _, TtlUnit as _, TypedCommand as _, apply as _,
};
use simpledynamo_data::datum::{
    CollectionType as _, Datum as _, Key as _, Value as _, WallMillis as _,
};
use simpledynamo_data::entity::{
    EntityType as _, EntityTypes as _, Handled as _, Handler as _, Handling as _,
    HandlingError as _, Letter as _, MessageFigures as _, MessageType as _, SeenState as _,
    ShownEntity as _, Waiter as _,
};
use simpledynamo_data::held::{
    HeldKey as _, Intention as _, RunName as _, RunStep as _, RunWord as _,
};
use simpledynamo_data::table::{CommandSpec as _, How as _};

use simpledynamo_protocol::ballot::{Ballot as _, Stamp as _};
use simpledynamo_protocol::chain::wire::{
    Acked as _, Announce as _, Attach as _, Attached as _, ConfigRound as _, Confirm as _,
    Confirmed as _, Fitness as _, Forward as _, Present as _, RegisterMessage as _, Survey as _,
};
use simpledynamo_protocol::checker::Report as _;
use simpledynamo_protocol::command::{
    Applied as _, Command as _, Condition as _, Context as _, ExpireIf as _, Expiry as _,
    Reply as _, TtlUnit as _, TypedCommand as _, apply as _,
};
use simpledynamo_protocol::condition::{
    AskCondition as _, ClockOffset as _, Condition as _, Disk as _,
};
use simpledynamo_protocol::history::{History as _, Operation as _, Outcome as _};
use simpledynamo_protocol::message::{
    Accept as _, Accepted as _, Actor as _, Alive as _, Answer as _, Ask as _, AskDigests as _,
    AskList as _, Collect as _, Digests as _, Envelope as _, Family as _, Fetch as _,
    Finished as _, Greet as _, Held as _, Keep as _, Kind as _, Listed as _, Message as _,
    Missed as _, News as _, NoVote as _, Outcome as _, Prepare as _, Probe as _, Promise as _,
    Query as _, Reason as _, Records as _, Refused as _, Request as _, Round as _, Row as _,
    State as _, Topic as _, Welcome as _,
};
use simpledynamo_protocol::recent::{OpId as _, Recent as _, Seen as _};
use simpledynamo_protocol::record::{
    CollectionType as _, Datum as _, Key as _, Record as _, Value as _, stamp_of as _,
};
use simpledynamo_protocol::ring::{NodeId as _, Ring as _};
use simpledynamo_protocol::routing::Verdict as _;
use simpledynamo_protocol::service::Unserved as _;
use simpledynamo_protocol::time::{Now as _, Time as _, WallMillis as _};

#[test]
fn a_simulated_client_returns_the_outcome_of_the_former_path() {
    use simpledynamo_protocol::{command::Reply, history::Outcome};

    let outcome = simpledynamo::harness::sim(7).client("5554").incr("n").unwrap();
    assert_eq!(outcome, Outcome::Reply(Reply::Int(1)));
}
