//! Anti-entropy installs only chosen records. Otherwise two replicas could hold a state that no
//! quorum accepted, and a read that trusts two equal answers would return it.

use super::{Fact, Violation, chosen::Chosen, violation};

#[derive(Debug, Default)]
pub struct Installs;

impl Installs {
    pub fn check(&self, fact: &Fact, chosen: &Chosen) -> Result<(), Violation> {
        match fact {
            Fact::Installed { at, key, record } if !chosen.is_chosen(key, record.stamp) => {
                violation("installs", format!("{at} installed {key} {record}, which is not chosen"))
            }
            _ => Ok(()),
        }
    }
}
