"""`join`: decentralized training in the user's own loop. `peers` is the public interface.

Each folder imports only later ones of this list: saving, pairs, core, engines, checks, optimizer, ranks, model, choice.
"""
