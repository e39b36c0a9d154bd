//! Reads of a key group that must succeed even if its coordinator lacks a page or the budget.

use super::{KeyAnswer, KeyReads, NO_SUPPORT, Registers, page_failure, read_keys};
use crate::pages::{PageError, PageName, TreeNode};
use simpledynamo_data::{
    common::args::Failure,
    dispatch::{apply_with_pages, key_group::GroupOperation},
    operation::{Context, Reply, TxnReply, TxnStep},
    types::tree::PageSource,
    value::{Key, key_groups::KeyGroups},
};
use std::{cell::RefCell, collections::BTreeMap, rc::Rc, sync::Arc};

/// How often the root is read again, because one of its pages may have been collected.
const REREADS_MAX: u32 = 3;

#[derive(Debug, Default)]
struct Fetched(RefCell<BTreeMap<PageName, Arc<TreeNode>>>);

impl PageSource for Fetched {
    fn page(&self, _: &Key, name: PageName) -> Option<Arc<TreeNode>> {
        self.0.borrow().get(&name).cloned()
    }
}

/// Repeats `work` until it names no missing page of the register.
pub(super) async fn with_pages<T>(
    registers: &impl Registers,
    register: &Key,
    work: impl Fn(Rc<dyn PageSource>) -> Result<T, Vec<PageName>>,
) -> Result<T, PageError> {
    let fetched = Rc::new(Fetched::default());
    loop {
        let names = match work(fetched.clone()) {
            Ok(done) => return Ok(done),
            Err(names) => names,
        };
        let pages = registers.read_pages(register, names.clone()).await?;
        fetched.0.borrow_mut().extend(names.into_iter().zip(pages));
    }
}

/// Executes a read. If this node has to compute it, any change is discarded.
pub async fn read_group(
    registers: &impl Registers,
    register: &Key,
    operation: &GroupOperation,
) -> Result<Reply, Failure> {
    let command = operation.command(register, 0);
    match registers.execute_all(vec![(register.clone(), command.clone())]).await.pop() {
        Some(KeyAnswer::Reply(reply)) => return Ok(reply),
        Some(KeyAnswer::Txn(found @ TxnReply::Found { .. })) => return Ok(found.into()),
        Some(KeyAnswer::NotApplied(text) | KeyAnswer::Unknown(text)) => return Err(text),
        Some(KeyAnswer::Txn(_)) | None => {}
    }
    let mut rereads = 0;
    loop {
        let (datum, version) = read_keys(registers, vec![register.clone()])
            .await?
            .remove(register)
            .ok_or(NO_SUPPORT)?;
        let context = Context { version, ..Context::new(registers.now().wall, usize::MAX) };
        let apply = |source| apply_with_pages(&command, datum.as_ref(), context, register, &source);
        match with_pages(registers, register, apply).await {
            Ok(applied) => return Ok(applied.reply),
            Err(PageError::Absent(_)) if rereads < REREADS_MAX => rereads += 1,
            Err(error) => return Err(page_failure(register, error)),
        }
    }
}

/// Like [`read_keys`], for keys that may be members of groups.
pub async fn read_client_keys(
    registers: &impl Registers,
    groups: &KeyGroups,
    keys: Vec<Key>,
) -> Result<KeyReads, Failure> {
    let (members, others): (Vec<_>, _) =
        keys.into_iter().partition(|key| groups.group_of(key).is_some());
    let mut reads = read_keys(registers, others).await?;
    let operation = |key: &Key| GroupOperation::Member(key.clone(), TxnStep::Read.into());
    let command = |key| {
        let register = groups.register_of(key);
        let command = operation(key).command(&register, 0);
        (register, command)
    };
    let answers = registers.execute_all(members.iter().map(command).collect()).await;
    for (key, answer) in members.into_iter().zip(answers) {
        let reply = match answer {
            KeyAnswer::Txn(found @ TxnReply::Found { .. }) => found,
            KeyAnswer::NotApplied(text) | KeyAnswer::Unknown(text) => return Err(text),
            KeyAnswer::Txn(_) | KeyAnswer::Reply(_) => {
                let register = groups.register_of(&key);
                match Box::pin(read_group(registers, &register, &operation(&key))).await? {
                    Reply::Txn(reply) => *reply,
                    Reply::Error(text) => return Err(text.into()),
                    _ => return Err(NO_SUPPORT),
                }
            }
        };
        let TxnReply::Found { datum, version } = reply else { return Err(NO_SUPPORT) };
        reads.insert(key, (datum, version));
    }
    Ok(reads)
}
