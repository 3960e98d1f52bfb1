"""An operator is paged, and resolves an incident with only the manual's commands."""

import re

from incident import RULES, Incident
from support import until


def test_incident(postgres):
    with Incident() as incident:
        incident.stage(postgres)
        terminal = incident.terminal

        def record_from_export(charges):
            rows = (f"{charge['id']},{charge['reference']},charge" for charge in charges)
            terminal.write("export.csv", "ID,Reference,Type", *rows)
            report = terminal.follow("claims match")
            assert '"note":' in terminal.follow("record --from"), "a result that the application recorded"
            return report

        assert "50 pending calls and 50 unfinished functions" in terminal.follow("steps ls --min-age")
        assert "26 missing, 24 paid" in record_from_export(incident.charges()[1:])
        terminal.follow("> pending.jsonl")
        terminal.write("uncharged.txt", *incident.uncharged_references())
        assert "25 applied" in terminal.follow("--only")
        assert "25 stale" in terminal.follow("--only", code=82)
        incident.assert_only_the_late_charge_remains()

        assert "1 paid" in record_from_export(incident.charges())
        incident.assert_resolved()

        assert all(map(incident.query, re.findall(r"claimlock_steps_\w+", RULES.read_text())))
        # It fires after five minutes, which alerts_test.yaml covers.
        incident.db.execute("REVOKE SELECT ON claimlock_backlog FROM claimlock_monitor")
        until(lambda: incident.query('ALERTS{alertname="ClaimlockStepsUnchecked", database="shop"}'))
