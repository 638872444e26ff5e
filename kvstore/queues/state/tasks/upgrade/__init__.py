"""The rules of apply that only entries of old feature levels follow. No new entry reaches them.

They stay because old entries are still applied: a member that was killed has its last writes only in its log, a lagging
member gets old entries from the leader, and a restore replays a shipped log. By today's rules, such an entry would have
another effect than the one that was acknowledged, and nothing would report it. tests/e2e/upgrades/samples has examples.

level7_quotas.py  the throttling of full queues, at level 7
early_expiry.py   the deletion of finished tasks for lack of space, at levels 2 to 6
submissions.py    the creation of a request's tasks, below level 4
subscriptions.py  setting and deleting a subscription, below level 2

A rule that differs in only a line or two stays in its command, beside a comparison with a constant of common/levels.py.
"""
