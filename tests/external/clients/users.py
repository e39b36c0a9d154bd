"""redis-py as users with rights: PROTOCOL FILE-OF-USERS PORT…"""

import sys
import time

import redis
from checks import check, done, equal

PROTOCOL, FILE = int(sys.argv[1]), sys.argv[2]
PORTS = [int(port) for port in sys.argv[3:]]
READER = f"reader{PROTOCOL}"


def client(at, **options):
    return redis.Redis(port=PORTS[at], protocol=PROTOCOL, decode_responses=True, **options)


def reader(at):
    return client(at, username=READER, password="secret")


def denied(call, text="No permissions to access a key"):
    """Fails unless `call` is refused for want of a right."""
    try:
        seen = call()
    except (redis.exceptions.NoPermissionError, redis.exceptions.ResponseError) as error:
        assert text in str(error), f"expected {text!r}, got {error}"
    else:
        raise AssertionError(f"expected {text!r}, got {seen!r}")


@check
def a_user_saved_at_one_node_is_known_at_all():
    admin = client(0, password="open sesame")
    admin.mset({"app:1": "1", "other": "2"})
    admin.rpush("app:list", "1")
    admin.execute_command(
        "ACL", "SETUSER", READER, "on", ">secret", "%R~app:*",
        "+@read", "+@scripting", "+@transaction", "+@connection", "-@dangerous", "+sort_ro", "+dynamo",
    )
    assert admin.acl_save()
    assert f"user {READER} on " in open(FILE).read()
    for at in range(len(PORTS)):
        until = time.monotonic() + 20
        while True:
            try:
                equal(reader(at).get("app:1"), "1")
                break
            except redis.AuthenticationError:
                assert time.monotonic() < until, f"node {at} does not know the user"


@check
def who_reads_some_keys_finds_no_way_round():
    for at in range(len(PORTS)):
        user = reader(at)
        denied(lambda: user.get("other"))
        denied(lambda: user.mget("app:1", "other"))
        denied(lambda: user.set("app:1", "x"), "no permissions to run the 'set' command")
        denied(lambda: user.eval_ro("return redis.call('get', 'other')", 1, "app:1"), "ACL failure")
        denied(lambda: user.eval("return redis.call('del', KEYS[1])", 1, "app:1"))
        denied(lambda: user.eval("return redis.call('del', 'app:1')", 0), "ACL failure in script")
        denied(lambda: user.execute_command("SORT_RO", "app:list", "BY", "o*r"), "BY option of SORT")
        denied(lambda: user.execute_command("DYNAMO", "ALL"))
        denied(lambda: user.execute_command("DYNAMO", "LOOK", "other", "read", "{}"))
        denied(lambda: user.publish("news", "x"), "no permissions to run the 'publish' command")
        equal(user.eval_ro("return redis.call('get', KEYS[1])", 1, "app:1"), "1")
        pipeline = user.pipeline()
        pipeline.get("app:1").get("other")
        denied(pipeline.execute)
    equal(client(0, password="next").get("other"), "2")


@check
def changed_rights_hold_for_open_connections():
    admin, user = client(1, password="open sesame"), reader(1)
    equal(user.get("app:1"), "1")
    admin.execute_command("ACL", "SETUSER", READER, "-get")
    denied(lambda: user.get("app:1"), "no permissions to run the 'get' command")
    equal(admin.acl_log()[0]["username"], READER)
    rules = admin.acl_getuser(READER)
    assert "on" in rules["flags"] and "+@read" in rules["categories"], rules
    equal(admin.acl_deluser(READER), 1)
    try:
        user.ping()
    except (redis.ConnectionError, redis.AuthenticationError):
        return
    raise AssertionError("the connection of a deleted user lives on")


done()
