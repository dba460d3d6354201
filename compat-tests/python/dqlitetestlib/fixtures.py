"""The fixture `cluster_control`."""

import os

import pytest

from dqlitetestlib import TestClusterControl


@pytest.fixture
def cluster_control() -> TestClusterControl:
    nodes = os.environ["DQ_TEST_MEMBERS"].split(",")
    return TestClusterControl(nodes)
