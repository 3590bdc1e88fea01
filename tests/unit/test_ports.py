"""Which jobs are kept off the network, and by which variables."""

import os

import pytest

from hvd_gossip.comm.runtime import ports

OPEN_MPI = {"OMPI_COMM_WORLD_SIZE": "4", "OMPI_COMM_WORLD_LOCAL_SIZE": "4"}
SRUN = {"SLURM_STEP_NUM_TASKS": "4", "SLURM_STEP_NUM_NODES": "1", "PMIX_NAMESPACE": "slurm"}


@pytest.mark.parametrize(
    ("environment", "expected"),
    [
        ({}, True),
        ({"SLURM_JOB_ID": "7", "SLURM_PROCID": "0"}, True),
        (OPEN_MPI, True),
        (SRUN, True),
        ({"PMI_SIZE": "4", "MPI_LOCALNRANKS": "4"}, True),
        ({"PMI_SIZE": "4", "MPI_LOCALNRANKS": "2"}, False),
        (SRUN | {"PMI_SIZE": "4"}, True),
        (SRUN | {"SLURM_STEP_NUM_NODES": "2"}, False),
        (SRUN | {"SLURM_HET_SIZE": "2"}, False),
        pytest.param(SRUN | OPEN_MPI | {"OMPI_COMM_WORLD_SIZE": "8"}, False, id="mpirun in a step on one node"),
        pytest.param(SRUN | {"FLUX_JOB_SIZE": "4", "FLUX_JOB_NNODES": "2"}, False, id="Flux in Slurm"),
        pytest.param({"PMI_SIZE": "4"}, False, id="unknown placement"),
        pytest.param({"PMIX_NAMESPACE": "other"}, False, id="unknown launcher"),
    ],
)
def test_only_a_job_that_is_known_to_be_local_counts(environment, expected):
    assert ports.is_on_one_machine(environment) == expected


@pytest.mark.parametrize(
    ("name", "value", "changed", "expected"),
    [
        ("OMPI_MCA_btl", "^openib,ofi", "OMPI_MCA_btl", "^openib,ofi,tcp,uct,usnic"),
        ("OMPI_MCA_btl", "self,tcp", "OMPI_MCA_btl", None),
        ("OMPI_MCA_btl", "^vader", "OMPI_MCA_btl", None),
        ("OMPI_MCA_pml", "^ucx", "OMPI_MCA_pml", "ob1"),
        ("OMPI_MCA_pml", "ucx", "UCX_NET_DEVICES", None),
        ("OMPI_MCA_mtl", "psm2", "OMPI_MCA_pml", None),
        ("UCX_TLS", "rc", "UCX_NET_DEVICES", None),
        ("FI_TCP_IFACE", "eth0", "FI_TCP_IFACE", None),
    ],
)
def test_the_choices_of_the_user_hold(name, value, changed, expected):
    assert ports.settings({name: value}).get(changed) == expected


def test_the_variables_are_restored_unless_the_script_has_set_them(monkeypatch):
    environment = OPEN_MPI | {"OMPI_MCA_btl": "^openib"}
    variables = dict(environment)
    monkeypatch.setattr(os, "environ", variables)
    monkeypatch.setattr(ports, "_replaced", {})
    monkeypatch.setattr(ports, "is_on_one_machine", lambda: True)
    ports.close()
    assert "tcp" in variables["OMPI_MCA_btl"]
    variables["OMPI_MCA_pml"] = "ucx"
    ports.restore_variables()
    assert variables == environment | {"OMPI_MCA_pml": "ucx"}
