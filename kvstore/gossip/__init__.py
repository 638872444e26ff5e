"""The gossip protocol with which members detect failures: SWIM, with the Lifeguard extensions.

    probe     every second a member pings another one, round-robin. Without an ack it asks three others to ping it
    suspect   a member that none of them reaches is suspected. The suspicion spreads, and the suspect can refute it
    dead      a suspect that has not refuted in time. It is still probed, and is alive again when it responds

Updates are piggybacked on the next messages, so they reach all members after a few rounds. An update about a member
applies only to the same or an older incarnation, and a refutation comes with a new incarnation.

Lifeguard adds three rules. A member lengthens its timeouts while its probes fail and the members that it asks for help
do not respond. An unconfirmed suspicion lasts longer. A suspect is the first to be told that it is suspected.

This package is a pure state machine: time, messages and random numbers go in, and messages come out. It never decides
the membership: it is given the members and ignores all other senders.
"""
