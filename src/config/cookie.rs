//! Cookie authentication: a random password of `(ring)` in the node's directory, `DIR/ID/cookie`.
//!
//! A node without a quorum serves only `(ring)`, because any other user may have been revoked. In a
//! cluster without `password`, the cookie lets the tools for an outage log in as that user. It
//! grants no new access: only the owner of the node's files can read it, and it ends with the
//! process. The file holds the password, a space, and the node's client address.

use crate::{Address, Cluster, Secret, node_dir, users::Users};
use std::{
    fs::{self, File, OpenOptions},
    io::{self, Read, Write},
    os::unix::fs::OpenOptionsExt,
    path::Path,
};

const FILE: &str = "cookie";
const MODE: u32 = 0o600;
/// The most that is read. A cookie has 32 hex digits, and a DNS name at most 253 characters.
const BYTES_MAX: u64 = 512;

/// The contents of a cookie file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Cookie {
    pub(crate) password: Secret,
    /// The client address of the node that wrote the file.
    address: String,
}

impl Cookie {
    /// Whether the cookie may be sent to `address`. A node id proves nothing, because another
    /// configuration file or a ring map can give it any address.
    pub(crate) fn is_for(&self, address: Address) -> bool {
        self.address == address.to_string()
    }
}

/// Replaces the cookie in the directory of a starting node, and makes `users` accept it. A node
/// with a password has no cookie.
pub fn renew(dir: &Path, client: Address, users: &Users, random: [u8; 16]) -> io::Result<()> {
    let path = dir.join(FILE);
    // An existing file would keep its mode.
    match fs::remove_file(&path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ if !users.passwords().is_empty() => return Ok(()),
        _ => {}
    }
    let cookie = format!("{:032x}", u128::from_le_bytes(random));
    let mut file = OpenOptions::new().write(true).create_new(true).mode(MODE).open(path)?;
    file.write_all(format!("{cookie} {client}").as_bytes())?;
    users.set_cookie(Secret(cookie));
    Ok(())
}

fn read(dir: &Path) -> Option<Cookie> {
    let text = io::read_to_string(File::open(dir.join(FILE)).ok()?.take(BYTES_MAX)).ok()?;
    let (password, address) = text.split_once(' ')?;
    Some(Cookie { password: Secret(password.to_owned()), address: address.to_owned() })
}

impl Cluster {
    /// Returns the cluster with the readable cookies of the nodes under `data_dir`. A cookie never
    /// leaves its host: only a node without `password` has one, and it listens only on loopback.
    #[must_use]
    pub fn with_cookies(self, data_dir: &Path) -> Cluster {
        let local = self.nodes.iter().filter(|node| node.client.is_loopback());
        let cookies = local.filter_map(|it| Some((it.id, read(&node_dir(data_dir, it.id))?)));
        Cluster { cookies: cookies.collect(), ..self }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::users::{CLUSTER_USER, DEFAULT, SocketEnds};
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn a_cookie_is_private_and_counts_only_while_the_cluster_has_no_password() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(FILE);
        fs::write(&path, "earlier").unwrap();
        let users = Users::new(Vec::new());
        users.set(&DEFAULT, &[">own".into()]).unwrap();
        let client = Address::read("127.0.0.1:1").unwrap();
        renew(dir.path(), client, &users, [7; 16]).unwrap();
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, MODE);
        let ends = SocketEnds { local: client.listen_address(), peer: client.listen_address() };
        let cookie = read(dir.path()).unwrap().password.0.into_bytes();
        assert!(users.log_in_over(ends, &CLUSTER_USER, &cookie).is_some());
        assert!(users.log_in_over(ends, &CLUSTER_USER, b"earlier").is_none());
        assert!(users.log_in_over(ends, &DEFAULT, &cookie).is_none());

        users.set_passwords(vec!["password".into()]);
        assert!(users.log_in_over(ends, &CLUSTER_USER, &cookie).is_none());
        renew(dir.path(), client, &users, [8; 16]).unwrap();
        assert!(!path.exists());
    }
}
