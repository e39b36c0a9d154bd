//! Script limits: a script that would stall or crash a node is stopped and has no effect.

use super::{assert_reply, eval_in, eval_with_retry, execution};
use crate::{
    commands::execution::{Execution, STEPS_OFFLOADED, Stop},
    exec_arguments,
    operation::Context,
    types::tree::{MemoryBudget, PageSource},
    value::{
        Key,
        page::{PageName, TreeNode},
    },
};
use bytes::Bytes;
use std::{rc::Rc, sync::Arc};

/// Scripts that would each take minutes or gigabytes without a limit.
const HOSTILE: &[&str] = &[
    "while true do end",
    "while true do pcall(function() while true do end end) end",
    "xpcall(function() while true do end end, function() while true do end end)",
    "xpcall(error, function() while true do end end)",
    "coroutine.wrap(function() while true do end end)()",
    "while true do coroutine.resume(coroutine.create(function() while true do end end)) end",
    "local function part() for _ = 1, 8000 do end end for _ = 1, 1e6 do coroutine.wrap(part)() end",
    "for i = 1, 3000 do redis.call('rpush', 'l', i) end while true do redis.call('lrange', 'l', 0, -1) end",
    "return ((' '):rep(6e5) .. 'x'):gsub('%s+$', '')",
    "return ((' '):rep(6e5) .. 'x'):gsub('%s+$', {})",
    "for _ in ((' '):rep(6e5) .. 'x'):gmatch('%s+$') do end",
    "return ('a'):rep(200):find('.-.-.-.-.-.-.-b')",
    "return ('('):rep(1e6):find('%b()')",
    "return ('a'):rep(1e5):gsub('.', ('b'):rep(1e5))",
    "for _ = 1, 1e6 do local x = ('x'):rep(1e6) end",
    "while true do (''):rep(2^31 - 1) end",
    "local s = ('x'):rep(5e5) while true do local t = s .. s end",
    "local s = ('\\0'):rep(1e5) while s <= s do end",
    "local s = ('0'):rep(1e6) while s + s == 0 do end",
    "local s, t = ('0'):rep(1e6), {} for i = 1, 7000 do t[i] = s end math.max(unpack(t))",
    "local s, t = ('0'):rep(1e6), {} for i = 1, 7000 do t[i] = s end bit.band(unpack(t))",
    "local s, t = ('0'):rep(1e6), {} for i = 1, 7000 do t[i] = s end redis.call('rpush', 'l', unpack(t))",
    "local s, t = ('\\0'):rep(1e5), {} for i = 1, 5e4 do t[i] = s end table.sort(t)",
    "table.insert({}, -2^31 + 2, 1)",
    "while true do collectgarbage() end",
    "loadstring('return ' .. ('a or '):rep(2e5) .. 'a')",
    "local t = {} t[1] = t t[2] = t return t",
    "local t = {} t[1] = t t[2] = t t[3] = t t[4] = t cmsgpack.pack(t)",
    "local t = {} for _ = 1, 60 do t = {t, t} end cjson.encode(t)",
    "cjson.encode_sparse_array(false, 0) cjson.encode({[2^31 - 1] = 1})",
    "local t = {} for i = 1, 1e9 do t[i] = cjson.new() end",
];

#[test]
fn hostile_scripts_exceed_the_budget() {
    for script in HOSTILE {
        // Use a new thread for each script, because throttling would stop the script too early.
        let execute = move || {
            assert_eq!(eval_in(&mut execution(), script, &[]), Err(Stop::Standalone), "{script}");
            assert_reply("return 1", &[], ":1");
        };
        std::thread::spawn(execute).join().unwrap();
    }
}

#[test]
fn an_error_runs_no_code_of_the_script() {
    let script = "error(setmetatable({}, {__index = function() while true do end end}))";
    assert_reply(script, &[], "-ERR execution failure");
}

#[test]
fn the_scripts_of_a_transaction_share_one_budget() {
    let script = ["EVAL", "for _ = 1, 5e5 do end", "0"].map(Bytes::from).to_vec();
    let mut exec = execution();
    assert_eq!(exec.execute(&exec_arguments(&[], &vec![script; 5])), Err(Stop::Standalone));
    assert_eq!(exec.steps(), 0);
}

#[track_caller]
fn needs_too_much_memory(mut exec: Execution, script: &str) {
    let script =
        format!("redis.call('set', 'k', 'written') local s, t = ('x'):rep(1e6), {{}} {script}");
    let eval = ["EVAL", &script, "0"].map(|arg| Bytes::from(arg.to_owned())).to_vec();
    let set = ["SET", "l", "written"].map(Bytes::from).to_vec();
    let _ = exec.execute(&exec_arguments(&[], &[set, eval]));
    let changes = exec.changes().map(|changes| changes.len());
    assert!(
        matches!(&changes, Err(Stop::Error(text)) if text.contains("MiB") && text.ends_with("had no effect")),
        "{script}: {changes:?}"
    );
}

#[test]
fn a_script_that_needs_too_much_memory_has_no_effect() {
    const FILL: &str = "function() for i = 1, 100 do t[i] = s .. i end end";
    const MANY: &str = "for i = 1, 400 do t[i] = s end";
    for script in [
        format!("local fill = {FILL} fill()"),
        format!("pcall({FILL}) t = nil"),
        format!("xpcall({FILL}, type) t = nil"),
        format!("coroutine.resume(coroutine.create({FILL})) t = nil"),
        format!("pcall(coroutine.wrap({FILL})) t = nil"),
        format!("{MANY} return t"),
        format!("{MANY} pcall(cmsgpack.pack, t)"),
        format!("{MANY} pcall(struct.pack, ('s'):rep(400), unpack(t))"),
        "pcall(string.rep, s, 1e6)".to_owned(),
        "for _ = 1, 140 do redis.pcall('set', 'k', s) end".to_owned(),
    ] {
        needs_too_much_memory(execution().with_steps(STEPS_OFFLOADED), &script);
    }
}

#[test]
fn data_raises_the_memory_limit_up_to_that_of_a_command() {
    #[derive(Debug)]
    struct Limited(MemoryBudget);

    impl PageSource for Limited {
        fn page(&self, _: &Key, _: PageName) -> Option<Arc<TreeNode>> {
            None
        }

        fn memory(&self) -> Option<&MemoryBudget> {
            Some(&self.0)
        }
    }

    let fill = |limit_mib: usize, data: &str, argument: &str, megabytes: usize| {
        let source = Rc::new(Limited(MemoryBudget::new(limit_mib << 20)));
        let mut exec = execution().with_steps(STEPS_OFFLOADED).with_pages(source);
        let script = format!(
            "local s, t = ('x'):rep(1e6), {{}} {data}
            for i = 1, {megabytes} do t[i] = s .. i end return #t"
        );
        eval_in(&mut exec, &script, &[&format!("={argument}")])
    };
    let refusal = |mib| {
        Err(format!("ERR the script needs more than {mib} MiB of memory, so it had no effect")
            .into())
    };
    let two_keys = "redis.call('set', 'k', s) redis.call('set', 'l', s)";
    let one_key = "redis.call('set', 'k', s) for _ = 1, 5 do redis.call('get', 'k') end";
    assert_eq!(fill(512, "", "", 70), refusal(64));
    assert_eq!(fill(512, two_keys, "", 85).as_deref(), Ok(":85"));
    assert_eq!(fill(512, one_key, "", 85), refusal(79));
    assert_eq!(fill(512, "", &"x".repeat(2_000_000), 85).as_deref(), Ok(":85"));
    assert_eq!(fill(72, two_keys, "", 85), refusal(72));
    assert_eq!(fill(32, "", "", 50).as_deref(), Ok(":50"));
    assert_eq!(fill(32, two_keys, "", 70), refusal(64));
}

#[test]
fn a_script_stops_as_soon_as_its_keys_are_too_large() {
    let mut exec = execution().with_steps(STEPS_OFFLOADED);
    (1..=200).for_each(|key| exec.load(Key::from(&*key.to_string()), None, 0));
    let script = "for i = 1, 200 do redis.call('setrange', i, 1e6, 'x') end";
    let reply = eval_in(&mut exec, script, &[]);
    assert!(matches!(&reply, Err(Stop::Error(text)) if text.contains("its keys")), "{reply:?}");
}

#[test]
fn copies_of_a_key_count_toward_the_memory_limit() {
    let mut exec = execution().with_steps(STEPS_OFFLOADED);
    (1..=200).for_each(|key| exec.load(Key::from(&*key.to_string()), None, 0));
    let script = "redis.call('rpush', 1, s) for i = 2, 200 do redis.call('copy', 1, i) end";
    needs_too_much_memory(exec, script);
}

/// A stack that cannot grow within the small memory limit must cause a retry with the full limit,
/// not an error in the script's result.
#[test]
fn a_stack_that_cannot_grow_is_a_lack_of_memory() {
    let script = "local t, fill = {}, {} for i = 1, 7000 do t[i] = i end
        local s = ('x'):rep(1e4)
        for i = 1, ARGV[1] do fill[i] = s .. i end
        return select('#', unpack(t))";
    for count in (380..420).step_by(4) {
        assert_eq!(eval_with_retry(script, &[&format!("={count}")]).as_deref(), Ok(":7000"));
    }
}

#[test]
fn deep_nesting_is_an_error_and_fits_the_stack_of_a_thread() {
    let nested = || {
        for script in [
            "local t = {} t[1] = t return cjson.encode(t)",
            "local t = {} t.a = t return cjson.encode(t)",
            "return cjson.decode(('['):rep(1e5))",
            "cjson.decode_max_depth(1e9) return cjson.decode(('['):rep(1e5))",
            "cjson.encode_max_depth(1e9) local t = {} t.a = t return cjson.encode(t)",
            "return cjson.decode(('{\"a\":'):rep(1e5))",
            "return cmsgpack.unpack(('\\145'):rep(1e5))",
            "return cmsgpack.unpack(('\\1'):rep(1e5))",
            "return assert(loadstring(('('):rep(1e5)))",
            "local function f() return ('a'):gsub('a', f) .. 'b' end return f()",
            "local function f() table.sort({1, 2}, f) end return f()",
            "local function f() coroutine.wrap(f)() end return f()",
        ] {
            let reply = eval_with_retry(script, &[]);
            assert!(
                reply.as_ref().is_ok_and(|reply| reply.starts_with("-ERR ")),
                "{script}: {reply:?}"
            );
        }
        assert_reply("return ('a'):rep(3e5):find(('a?'):rep(3e5))", &[], ":1");
    };
    std::thread::Builder::new().stack_size(2 << 20).spawn(nested).unwrap().join().unwrap();
}

#[test]
fn an_ordinary_heavy_script_is_within_the_limits() {
    let script = "for i = 1, 2000 do
            local job = cjson.encode({id = i, class = 'Mailer', args = {'a@example.com', i}})
            redis.call('zadd', 'k', i, job)
        end
        local jobs = redis.call('zrange', 'k', 0, -1)
        table.sort(jobs)
        for _, job in ipairs(jobs) do redis.call('rpush', 'l', cjson.decode(job).id .. job:match('%a+@[%w.]+')) end
        return redis.call('llen', 'l')";
    let mut exec = execution().with_steps(STEPS_OFFLOADED);
    assert_eq!(eval_in(&mut exec, script, &[]).as_deref(), Ok(":2000"));
}

#[test]
fn only_more_data_renews_the_budget() {
    for (work, is_renewed) in [
        ("'append', 'k', s", true),
        ("'set', 'k', s", false),
        ("'get', 'k'", false),
        ("'del', 'k'", false),
    ] {
        let script = format!(
            "local s = ('x'):rep(1e5) for _ = 1, 11 do redis.call({work}) end for _ = 1, 9e6 do end"
        );
        let mut exec = Execution::new(Context::new(0, 2 << 20), 0).with_steps(8_000_000);
        exec.load("k".into(), None, 0);
        exec.may_renew = true;
        let reply = eval_in(&mut exec, &script, &[]);
        assert_eq!(reply.is_ok(), is_renewed, "{work}: {reply:?}");
    }
}

#[test]
fn unused_budget_remains_after_a_renewal() {
    let mut exec = Execution::new(Context::new(0, 4 << 20), 0).with_steps(8_000_000);
    exec.load("k".into(), None, 0);
    exec.may_renew = true;
    eval_in(&mut exec, "redis.call('set', 'k', ('x'):rep(3.5 * 2^20))", &[]).unwrap();
    assert!(exec.steps() > 2 * STEPS_OFFLOADED);
}
