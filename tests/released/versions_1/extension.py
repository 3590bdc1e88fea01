from hvd_gossip.graphs import GRAPHS


def circle(n):
    return [(i, (i + 1) % n) for i in range(n)]


GRAPHS["circle"] = circle
