"""Tests that Restate starts only beside loopback. No test starts a process: `python3 bench/large/restate_test.py`."""

import pathlib
import sys
import tempfile
import unittest
from unittest import mock

sys.path.append(str(pathlib.Path(__file__).resolve().parents[2] / "tests/external"))

from restate import start_restate

LOOPBACK = [(1, "lo")]
CONNECTED = [*LOOPBACK, (2, "eth0")]


class Isolation(unittest.TestCase):
    def setUp(self) -> None:
        directory = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.processes = mock.Mock(directory=directory)
        self.interfaces = self.enterContext(mock.patch("socket.if_nameindex"))

    def test_all_servers_start_beside_loopback(self) -> None:
        self.interfaces.return_value = LOOPBACK
        self.assertEqual(len(start_restate(self.processes, 3)), 3)

    def test_no_server_starts_beside_another_interface(self) -> None:
        self.interfaces.return_value = CONNECTED
        with self.assertRaisesRegex(SystemExit, "it has eth0"):
            start_restate(self.processes, 3)
        self.processes.start.assert_not_called()

    def test_each_start_checks_the_interfaces(self) -> None:
        self.interfaces.side_effect = [LOOPBACK, LOOPBACK, CONNECTED]
        with self.assertRaisesRegex(SystemExit, "it has eth0"):
            start_restate(self.processes, 3)
        self.assertEqual(self.processes.start.call_count, 2)


if __name__ == "__main__":
    unittest.main()
