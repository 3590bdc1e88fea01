# The same image as that of hvd_gossip.def, for podman, buildah and docker.
# Build it from the root of the checkout, or by containers/build.sh. containers/README.rst describes how to use it.
ARG base=docker.io/library/python:3.14.8-slim-bookworm
FROM ${base}

ARG commit=unknown
ARG snapshot=0
ARG torch=torch==2.16.0
ARG mpi=openmpi
ARG horovod=1
ARG packages=
ARG index=
ARG extra_index=

COPY LICENSE README.rst pyproject.toml setup.py /opt/hvd_gossip/
COPY containers /opt/hvd_gossip/containers
COPY mpi_scripts /opt/hvd_gossip/mpi_scripts
COPY hvd_gossip /opt/hvd_gossip/hvd_gossip

RUN export HVD_GOSSIP_SNAPSHOT="$snapshot" HVD_GOSSIP_TORCH="$torch" HVD_GOSSIP_COMMIT="$commit" && \
    export HVD_GOSSIP_MPI="$mpi" HVD_GOSSIP_HOROVOD="$horovod" HVD_GOSSIP_PACKAGES="$packages" && \
    if [ -n "$index" ]; then export PIP_INDEX_URL="$index"; fi && \
    if [ -n "$extra_index" ]; then export PIP_EXTRA_INDEX_URL="$extra_index"; fi && \
    bash /opt/hvd_gossip/containers/install.sh

# The host's mpirun passes on where its own files are, which the container's MPI would not find.
ENV PATH=/opt/hvd_gossip/.venv/bin:$PATH \
    OPAL_PREFIX=/opt/hvd_gossip/.venv \
    PMIX_PREFIX=/opt/hvd_gossip/.venv \
    OMP_NUM_THREADS=1 \
    OMPI_ALLOW_RUN_AS_ROOT=1 \
    OMPI_ALLOW_RUN_AS_ROOT_CONFIRM=1 \
    PRTE_ALLOW_RUN_AS_ROOT=1 \
    PRTE_ALLOW_RUN_AS_ROOT_CONFIRM=1
CMD ["hvd-gossip", "doctor"]
