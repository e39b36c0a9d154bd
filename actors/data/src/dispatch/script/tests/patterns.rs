//! The pattern matcher gives the same results and errors as Lua's own.

use super::{assert_reply, eval_with_retry};
use mlua::Lua;
use proptest::{collection::vec, prelude::*, sample::select, test_runner::RngSeed};

/// Lua code that applies every pattern function to subject `s` and pattern `p`, and joins the
/// results.
const ALL_FUNCTIONS: &str = r#"
    local out = {}
    local function note(ok, ...)
        local values = {...}
        if not ok then values[1] = values[1]:match('^.-:%d+: (.*)') or values[1] end
        for i = 1, select('#', ...) do out[#out + 1] = type(values[i]) .. '=' .. tostring(values[i]) end
        out[#out + 1] = ';'
    end
    note(pcall(string.find, s, p))
    note(pcall(string.find, s, p, n))
    note(pcall(string.find, s, p, n, true))
    note(pcall(string.match, s, p, n))
    note(pcall(string.gsub, s, p, '<%0%1%%>'))
    note(pcall(string.gsub, s, p, r, n))
    note(pcall(string.gsub, s, p, {a = 'A', b = false, [2] = 7}))
    note(pcall(string.gsub, s, p, function(a, b) return b or a ~= 'a' and nil end, n + 2))
    note(pcall(function() for a, b in s:gmatch(p) do note(true, a, b) end end))
    return table.concat({table.concat(out):byte(1, -1)}, ',')"#;

const PIECES: &[&str] = &[
    "a", "b", ".", "%a", "%d", "%s", "%S", "%w", "%p", "%x", "%u", "%l", "%c", "%z", "%Z", "%.",
    "%", "*", "+", "-", "?", "*", "+", "-", "(", ")", "()", "(a*)", "(.-)", "(.)", "[ab]", "[^a]",
    "[a-c]", "[%d-]", "[]]", "[a-%]]", "[", "]", "^", "$", "%1", "%2", "%0", "%b()", "%baa", "%b",
    "%f[%w]", "%f[^a]", "%f", "\0", "é",
];

fn literal(bytes: &[u8]) -> String {
    format!("'{}'", bytes.iter().map(|byte| format!("\\{byte:03}")).collect::<String>())
}

fn pieces(max: usize) -> impl Strategy<Value = Vec<u8>> {
    prop_oneof![
        9 => vec(select(PIECES), 0..max).prop_map(|pieces| pieces.concat().into_bytes()),
        1 => vec(any::<u8>(), 0..max),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 600, rng_seed: RngSeed::Fixed(31), ..ProptestConfig::default() })]

    #[test]
    fn patterns_match_as_in_lua(
        subject in vec(prop_oneof![9 => select(&b"aaabb1 ()-]%A\0"[..]), 1 => any::<u8>()], 0..10),
        pattern in pieces(6),
        replacement in pieces(3),
        number in -3..12,
    ) {
        let (s, p, r) = (literal(&subject), literal(&pattern), literal(&replacement));
        let script = format!("local s, p, r, n = {s}, {p}, {r}, {number} {ALL_FUNCTIONS}");
        let expected: String = Lua::new().load(&script).eval().unwrap();
        let reply = eval_with_retry(&script, &[]).unwrap();
        let text = |codes: &str| codes.split(',').map(|code| code.parse::<u8>().map_or('?', char::from)).collect::<String>();
        prop_assert_eq!(text(reply.split_once(' ').unwrap().1), text(&expected), "{}", pattern.escape_ascii());
    }
}

#[test]
fn classes_have_the_bytes_of_the_c_locale() {
    let script = "local all, out = '', '' for i = 0, 255 do all = all .. string.char(i) end
        for class in ('acdlpsuwxzACDLPSUWXZ'):gmatch('.') do out = out .. all:gsub('%' .. class, '') end
        return table.concat({out:byte(1, -1)}, ',')";
    let expected: String = Lua::new().load(script).eval().unwrap();
    assert_reply(script, &[], &format!("${} {expected}", expected.len()));
}
