//! `REPLCONF` and `SYNC`, as far as `redis-cli --rdb` needs them.

use super::{Action, Call, Failure, Frame, Spec, args, spec};
use crate::state::backup::BackupRequest;

const FLAGS: &[&str] = &["admin", "noscript", "no_multi"];

pub(super) const COMMANDS: &[Spec] = &[
    spec::admin("replconf", -1, replconf).flags(FLAGS).about("server", "3.0.0", "Configures SYNC."),
    spec::admin("sync", 1, sync).flags(FLAGS).about("server", "1.0.0", "Sends a backup."),
];

fn replconf(call: &mut Call<'_>) -> Result<Action, Failure> {
    let (options, []) = call.args.get(1..).unwrap_or_default().as_chunks::<2>() else {
        return Err(args::SYNTAX);
    };
    let mut request = call.session.activity.backup.get();
    for [name, value] in options {
        if args::is(name, "capa") {
            request.accepts_end_mark |= args::is(value, "eof");
        } else if args::is(name, "rdb-only") {
            request.is_rdb_only = value == "1";
        } else {
            return Err(
                format!("ERR Unrecognized REPLCONF option: {:.128}", args::text(name)).into()
            );
        }
    }
    call.session.activity.backup.set(request);
    Ok(Action::Reply(Frame::Ok))
}

fn sync(call: &mut Call<'_>) -> Result<Action, Failure> {
    // A backup has all keys, and the hashes of all passwords.
    if !call.session.user.is_unrestricted() {
        return Err("NOPERM only a user with all permissions may run 'sync'".into());
    }
    let request = call.session.activity.backup.get();
    if !request.accepts_end_mark || !request.is_rdb_only {
        return Err(
            "ERR a cluster has no replication stream: SYNC is only for `redis-cli --rdb`".into()
        );
    }
    call.session.activity.backup.set(BackupRequest { is_granted: true, ..request });
    Ok(Action::Disconnect)
}
