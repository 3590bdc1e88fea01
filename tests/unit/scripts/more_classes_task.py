"""A task file: the digits, with models for twelve classes."""

import dataclasses

from hvd_gossip.tasks.digits import digits
from hvd_gossip.tasks.images import image_models


def task(folder):
    return dataclasses.replace(digits(), models=image_models((1, 8, 8), 12, "cnn"))
