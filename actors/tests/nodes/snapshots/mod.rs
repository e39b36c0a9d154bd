//! Backups of one moment: cuts of a simulated cluster, read as `dynamo backup` reads them.
//!
//! A negative control removes a rule by altering the reader's input.

mod load;
mod rules;

use futures::executor::block_on;
use simpledynamo_actors::{
    harness::{Failure, Faults, Rng, Sim, ms},
    messages::AskSnapshot,
};
use simpledynamo_data::types::{
    List, LiveKey,
    key_group::{GroupContext, KeyGroup},
    tree::{PageSource, Pager, Paging},
};
use simpledynamo_protocol::{
    backup::{
        Cut, CutError, CutReader, HOLD_INTERVAL, RowDetail, SnapshotNodes, SnapshotRead,
        SnapshotReply, SnapshotRequest,
    },
    message::CutId,
    pages::{PageName, TreeNode},
    record::{Datum, Key},
    ring::{NodeId, Ring, chain_config::MemberState},
};
use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    sync::Arc,
};

#[derive(Clone, Copy, Debug, PartialEq)]
enum Control {
    /// Each node takes its snapshot at its own moment.
    HoldsOverlap,
    /// One snapshot is a quorum.
    Quorum,
    /// A learner's snapshot counts.
    LearnerSilent,
    /// Every replica counts as a member of the first chain.
    CurrentChain,
    /// All intents are discarded.
    IntentsResolved,
    /// The primary key's vote alone commits an attempt.
    AllVotes,
    /// Commit markers are ignored.
    CommitMarkers,
    /// Pages are read from the stores as they are later.
    PagesOfSnapshot,
}

fn ask(t: &mut Sim, node: NodeId, request: SnapshotRequest) -> Option<SnapshotReply> {
    t.inside(node, |node| async move { node.snapshots.send(AskSnapshot(request)).await.ok() }).ok()
}

/// Makes one attempt at a cut of `nodes`, which the first of them initiates.
fn take(t: &mut Sim, nodes: &[NodeId]) -> Cut {
    match ask(t, nodes[0], SnapshotRequest::Take(nodes.to_vec())) {
        Some(SnapshotReply::Taken(cut)) => cut,
        other => panic!("{other:?}"),
    }
}

fn running(t: &Sim) -> Vec<NodeId> {
    t.ids().into_iter().filter(|node| t.is_running(*node)).collect()
}

/// A cut, with the simulated cluster that has its snapshots.
struct Backup<'a> {
    t: RefCell<&'a mut Sim>,
    cut: Cut,
    control: Option<Control>,
    /// The cut that each node's records, and each node's pages, are read from.
    ids: BTreeMap<NodeId, (CutId, CutId)>,
    /// A node that crashes after this many further reads.
    victim: RefCell<Option<(NodeId, u64)>>,
}

/// A key's contents, with the elements if it is a list.
type Contents = BTreeMap<String, (Datum, Vec<String>)>;

impl<'a> Backup<'a> {
    fn take(t: &'a mut Sim, control: Option<Control>) -> Result<Backup<'a>, Failure> {
        t.advance(HOLD_INTERVAL)?;
        let nodes = running(t);
        let mut cut =
            take(t, if control == Some(Control::HoldsOverlap) { &nodes[..1] } else { &nodes });
        let mut ids = BTreeMap::from_iter(cut.members.iter().map(|node| (*node, (cut.id, cut.id))));
        if control == Some(Control::HoldsOverlap) {
            for node in &nodes[1..] {
                t.advance(ms(5))?;
                let id = take(t, &[*node]).id;
                ids.insert(*node, (id, id));
            }
            cut.members = nodes;
        }
        if control == Some(Control::Quorum) {
            cut.read_quorum = Some(1);
        }
        Ok(Backup { t: RefCell::new(t), cut, control, ids, victim: RefCell::default() })
    }

    /// Asks a random node for a cut of its ring. Returns `None` if a fault prevents that.
    fn try_take(t: &'a mut Sim, rng: &mut Rng) -> Option<Backup<'a>> {
        let nodes = Vec::from_iter(t.ring().nodes().filter(|node| t.is_running(*node)));
        let SnapshotReply::Taken(cut) = ask(t, *rng.pick(&nodes)?, SnapshotRequest::Take(nodes))?
        else {
            return None;
        };
        let ids = cut.members.iter().map(|node| (*node, (cut.id, cut.id))).collect();
        Some(Backup { t: RefCell::new(t), cut, control: None, ids, victim: RefCell::default() })
    }

    fn open(&self) -> Result<CutReader<&Self>, CutError> {
        block_on(CutReader::open(self, &self.cut))
    }

    fn contents(&mut self) -> Result<Contents, CutError> {
        if self.control == Some(Control::PagesOfSnapshot) {
            let later = take(self.t.get_mut(), &self.cut.members).id;
            self.ids.values_mut().for_each(|(_, pages)| *pages = later);
        }
        read(&self.open()?, 0, u64::MAX)
    }

    fn release(self) {
        let t = self.t.into_inner();
        for (node, (id, _)) in self.ids {
            ask(t, node, SnapshotRequest::Release(id));
        }
    }

    fn read_one(&self, node: NodeId, read: SnapshotRead) -> Option<SnapshotReply> {
        let mut t = self.t.borrow_mut();
        let mut victim = self.victim.borrow_mut();
        victim.iter_mut().for_each(|(_, reads)| *reads = reads.saturating_sub(1));
        if let Some((victim, _)) = victim.take_if(|(_, reads)| *reads == 0) {
            t.crash(victim);
        }
        let (records, pages) = self.ids[&node];
        let id = if matches!(read, SnapshotRead::Pages(_)) { pages } else { records };
        let is_search = matches!(read, SnapshotRead::Rows { detail: RowDetail::InDoubt, .. });
        let mut reply = ask(&mut t, node, SnapshotRequest::Read(id, read))?;
        match (self.control, &mut reply) {
            (Some(Control::LearnerSilent), SnapshotReply::State(state)) => state.votes = true,
            (Some(Control::CurrentChain), SnapshotReply::State(state)) => {
                let ring = Ring::new(self.cut.nodes.iter().copied(), self.cut.replicas);
                for (range, view) in &mut state.chains {
                    view.member = MemberState::first(&ring.preference_list(*range));
                    view.accepted_epoch = 0;
                }
            }
            (Some(Control::IntentsResolved), SnapshotReply::Rows { rows, .. }) if is_search => {
                rows.clear();
            }
            (Some(control), SnapshotReply::Records(records)) => {
                records.iter_mut().flatten().for_each(|(_, datum)| alter_intents(control, datum));
            }
            _ => {}
        }
        Some(reply)
    }
}

fn alter_intents(control: Control, datum: &mut Datum) {
    let Datum::Locked(locked) = datum else { return };
    let intents = &mut Arc::make_mut(locked).intents;
    if control == Control::AllVotes {
        intents.iter_mut().for_each(|intent| intent.keys.clear());
    } else if control == Control::CommitMarkers {
        intents.retain(|intent| !intent.finished);
    }
}

impl SnapshotNodes for &Backup<'_> {
    async fn read_all(&self, reads: Vec<(NodeId, SnapshotRead)>) -> Vec<Option<SnapshotReply>> {
        reads.into_iter().map(|(node, read)| self.read_one(node, read)).collect()
    }
}

fn read(reader: &CutReader<&Backup<'_>>, from: u64, to: u64) -> Result<Contents, CutError> {
    let (mut contents, mut next) = (Contents::new(), Some(from));
    while let Some(from) = next {
        let part = block_on(reader.read(from, to))?;
        for (key, datum) in part.keys {
            let pager = read_pages(reader, &key, &datum)?;
            for (key, datum) in client_keys(&pager, datum) {
                let elements = elements(&pager, &datum);
                assert!(
                    contents.insert(key.to_string(), (datum, elements)).is_none(),
                    "{key} twice"
                );
            }
        }
        next = part.next;
    }
    Ok(contents)
}

#[derive(Debug, Default)]
struct ReadPages(BTreeMap<PageName, Arc<TreeNode>>);

impl PageSource for ReadPages {
    fn page(&self, _: &Key, name: PageName) -> Option<Arc<TreeNode>> {
        self.0.get(&name).cloned()
    }
}

fn read_pages(
    reader: &CutReader<&Backup<'_>>,
    key: &Key,
    datum: &Datum,
) -> Result<Rc<Pager>, CutError> {
    let mut level = datum.root().map(|root| root.trees.clone()).unwrap_or_default();
    let mut source = ReadPages::default();
    while !level.is_empty() {
        let names = BTreeSet::from_iter(level.iter().flat_map(|it| it.pages()).map(|it| it.0));
        let wanted = Vec::from_iter(names.iter().map(|name| (key.clone(), *name)));
        let pages = block_on(reader.pages(&wanted))?;
        level = pages.iter().map(|page| Arc::new(TreeNode::decode_page(page).unwrap())).collect();
        source.0.extend(names.into_iter().zip(level.clone()));
    }
    let source = Some(Rc::new(source) as Rc<dyn PageSource>);
    Ok(Rc::new(Pager { key: key.clone(), source, paging: Paging::TINY, is_foreign: false }))
}

/// The members of a key group, or else the pager's own key.
fn client_keys(pager: &Pager, datum: Datum) -> Vec<(Key, Datum)> {
    if datum.group_root().is_none() {
        return vec![(pager.key.clone(), datum)];
    }
    let context = GroupContext::reading(pager.source.clone().unwrap());
    let mut group = KeyGroup::open(&pager.key, (Some(&datum), 0), context).unwrap();
    let keys = group.list(0, u32::MAX).unwrap().keys.into_iter();
    keys.map(|(_, key)| (key.clone(), group.get(&key).unwrap().0.unwrap())).collect()
}

fn elements(pager: &Rc<Pager>, datum: &Datum) -> Vec<String> {
    let mut live = LiveKey::with_pager(datum, || Rc::clone(pager)).unwrap();
    let Some(list) = live.content.collection::<List>() else { return Vec::new() };
    list.map_all(|element| String::from_utf8_lossy(element).into_owned()).unwrap()
}

fn text(contents: &Contents, key: &str) -> Option<String> {
    contents.get(key).map(|(datum, _)| datum.value().unwrap().to_string())
}
