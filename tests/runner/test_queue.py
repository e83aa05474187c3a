"""Tests the queue with a shell script in place of a test binary."""

import json
import os
import subprocess
import tempfile
import unittest
from pathlib import Path
from unittest import mock

HERE = Path(__file__).resolve().parent
BINARY = """#!/bin/sh
[ "$2" != --ignored ] || [ -z "$NONE_IGNORED" ] || exit 0
[ "$1" != --list ] || exec printf '%s: test\\n' $NAMES
echo "+$3" >>"$0.events"
sleep 0.1
echo "-$3" >>"$0.events"
[ "$3" != who ] || echo "$(/usr/bin/id -u) $(command -v python3)" >"$0.user"
[ "$3" != exits_early ] || exit 0
[ "$3" != hangs ] || sleep 600
[ "$3" != starves ] || until grep -qx -e -last "$0.events"; do sleep 0.1; done
echo "test result: ok. 1 passed; 0 failed"
[ "$3" != crashes ]
"""


class QueueTest(unittest.TestCase):
    def setUp(self) -> None:
        self.dir = Path(self.enterContext(tempfile.TemporaryDirectory()))

    def run_queue(self, names: list[str], *arguments: str, simulated: bool = False) -> int:
        binary, build = self.dir / "binary", self.dir / "build"
        binary.write_text(BINARY)
        binary.chmod(0o755)
        artifact = {
            "executable": str(binary),
            "manifest_path": str(HERE.parent / "Cargo.toml"),
            "profile": {"test": True},
            "target": {"kind": ["test"], "name": "scenarios"},
        }
        artifacts = [artifact]
        if simulated:
            manifest = HERE.parent / "simulation/Cargo.toml"
            artifacts.append(artifact | {"manifest_path": str(manifest)})
        build.write_text("\n".join(map(json.dumps, artifacts)))
        return subprocess.call(
            [HERE / "queue", "--jobs=4", build, self.dir, *arguments],
            env=os.environ | {"NAMES": " ".join(names), "TMPDIR": str(self.dir)},
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        )

    def lines(self, name: str) -> list[str]:
        return (self.dir / name).read_text().splitlines()

    def test_failures_are_counted_and_not_retried(self) -> None:
        self.assertEqual(self.run_queue(["crashes", "exits_early", "passes"]), 1)
        self.assertEqual(self.lines("summary")[-1], "1 passed, 2 failed")
        self.assertEqual(self.lines("binary.events").count("+crashes"), 1)

    def test_a_test_that_hangs_fails(self) -> None:
        self.assertEqual(self.run_queue(["hangs"], "--timeout=1"), 1)
        self.assertEqual(self.lines("summary")[-1], "0 passed, 1 failed")

    def test_the_background_timeout_starts_after_the_other_tests(self) -> None:
        names = ["starves", "hangs", *(f"busy{index}" for index in range(40)), "last"]
        background = [f"simulation:scenarios {name}" for name in ("starves", "hangs")]
        filters = [*background, "tests:scenarios busy", "tests:scenarios last"]
        self.run_queue(names, *filters, "--jobs=1", "--timeout=3", simulated=True)
        self.assertEqual(self.lines("summary")[-1], "42 passed, 1 failed")
        self.assertIn("hangs (timed out)", "".join(self.lines("summary")))

    @unittest.skipUnless(os.geteuid() == 0, "needs root")
    def test_a_test_that_is_not_ignored_has_no_privileges_or_extra_programs(self) -> None:
        self.dir.chmod(0o777)
        with mock.patch.dict(os.environ, NONE_IGNORED="1"):
            self.assertEqual(self.run_queue(["who"]), 0)
        is_public = all(path.stat().st_mode & 1 for path in (HERE, *HERE.parents))
        self.assertEqual(self.lines("binary.user") == ["65534 "], is_public)

    def test_an_empty_selection_fails(self) -> None:
        self.assertEqual(self.run_queue(["passes"], "misspelled"), 1)

    def test_an_exclusive_test_runs_alone_and_last(self) -> None:
        name = "takeover::live::moves_both_ways_without_disruption"
        self.assertEqual(self.run_queue([name, "first", "second"]), 0)
        self.assertEqual(self.lines("binary.events")[-2:], [f"+{name}", f"-{name}"])

    def test_a_fourth_engine_scenario_waits(self) -> None:
        self.assertEqual(self.run_queue([f"engines::{index}" for index in range(4)]), 0)
        self.assertIn("-", [event[0] for event in self.lines("binary.events")[:4]])


if __name__ == "__main__":
    unittest.main()
