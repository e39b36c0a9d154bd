//! Tests of users' programs in the simulator, and of handlers by themselves.

mod carriers;
mod deploys;
mod handlers;
mod jobs;
mod leftovers;
mod mistakes;
mod observations;
mod shop;
mod tables;
mod typed_jobs;
mod workflows;

#[track_caller]
fn assert_fails<T>(result: Result<T, super::Failure>, parts: &[&str]) {
    let Err(failure) = result else { panic!("no failure with {parts:?}") };
    assert!(parts.iter().all(|part| failure.text.contains(part)), "{failure}");
}
