"""How the client gets past a sick member, which is one that hangs, is very slow, or has no leader.

The rule: apart from a few trials, a request leaves a member early only on evidence against that member. If the whole
cluster is slow, further requests only add to its load.

    evidence                                              reaction                           module
    the member itself refuses the request                 move on without a backoff          diversions.py
    none but the silence of a small call                  send a few elsewhere too           budget.py
    a probe gets no response, while another probe does    send slow calls elsewhere too      hangs.py
    the same, behind a load balancer                      send repeatable requests twice     balancer.py
    the heartbeats of a stream stop                       reopen the stream elsewhere        silence.py

../hedge.py runs the second attempt of a slow call.
"""
