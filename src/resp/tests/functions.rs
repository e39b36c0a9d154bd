//! `FUNCTION` and `FCALL`.

use super::*;

async fn load(client: &mut TestClient, body: &str) -> String {
    let code = format!("#!lua name=lib\n{body}");
    client.send(request(&[b"FUNCTION", b"LOAD", b"REPLACE", code.as_bytes()])).await;
    client.reply().await
}

#[actix::test]
async fn a_call_leaves_no_state_and_follows_its_flags() {
    let server = TestServer::start(settings()).await;
    let client = &mut server.connect().await;
    let body = "local n = 0
        redis.register_function('Count', function() n = n + 1 return n end)
        redis.register_function{function_name = 'peek', flags = {'no-writes'},
            callback = function(keys) return redis.call('del', keys[1]) end}";
    assert_eq!(load(client, body).await, "$3\r\nlib\r\n");
    client.expect("FCALL count 0", ":1\r\n").await;
    client.expect("FCALL COUNT 0", ":1\r\n").await;
    assert!(client.ask("FCALL_RO count 0").await.contains("with write flag using *_ro"));
    let refused = client.ask("FCALL peek 1 k").await;
    assert!(refused.contains("read-only scripts. script: peek, on @user_function:5."), "{refused}");
    client.send("FUNCTION FLUSH\r\nFCALL count 0\r\n").await;
    assert_eq!(
        [client.reply().await, client.reply().await],
        ["+OK\r\n", "-ERR Function not found\r\n"]
    );
}

#[actix::test]
async fn a_failed_load_changes_neither_the_library_nor_the_globals_of_scripts() {
    let server = TestServer::start(settings()).await;
    let client = &mut server.connect().await;
    load(client, "redis.register_function('f', function() return 7 end)").await;
    for (body, part) in [
        ("redis.call('ping')", "nonexistent global variable 'call'"),
        ("return 1", "No functions registered"),
        ("(", "Error compiling function"),
    ] {
        let reply = load(client, body).await;
        assert!(reply.contains(part), "{reply}");
    }
    client.expect("FCALL f 0", ":7\r\n").await;
    // This library fails in the interpreter that the next script uses.
    client.send(request(&[b"EVAL", b"#!lua function=f\nfail()", b"0"])).await;
    assert!(client.reply().await.starts_with("-ERR"));
    client.expect("EVAL return(math.abs(-1)) 0", ":1\r\n").await;
}
