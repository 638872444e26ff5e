"""The waiting room, in which calls take turns while a member has as much work as it can finish promptly.

    call --> is the window of its method open? --yes--> it holds a Place until its service has responded
                   | no                                    ^
                   +--> it waits for its turn -------------+

window.py decides how much is let in, turns.py who is next, and room.py who is refused. None of them does I/O.
"""
