# Three images: broker (without torch), syncer and learner (with torch, for CPUs unless TORCH_INDEX is set).
# Large layers that rarely change come first and the package last, so that a code change rebuilds in seconds.
#
#   docker build -f compose/Dockerfile --target learner .
#   docker build -f compose/Dockerfile --target learner --build-arg COMPILER=g++ \
#       --build-arg TORCH_INDEX=https://download.pytorch.org/whl/cu130 .
ARG BASE=python:3.11-slim

FROM ${BASE} AS base
ENV LANG=C.UTF-8 PYTHONUNBUFFERED=1 PIP_NO_CACHE_DIR=1 PIP_DISABLE_PIP_VERSION_CHECK=1 PIP_ROOT_USER_ACTION=ignore
# A new named volume inherits the owner and mode of its first mount point, so the user diloco owns all of these.
RUN useradd --uid 10001 --user-group --no-create-home --home-dir /tmp --shell /usr/sbin/nologin diloco \
    && install -d -o diloco -g diloco -m 700 /data /keys /keys/broker /keys/syncer /keys/learner /keys/observer \
       /keys/redis /keys/redis-client /keys/failures /failures /orphans \
    && install -d -o diloco -g diloco -m 755 /results

FROM base AS package
RUN pip install "setuptools>=77" wheel
WORKDIR /source
COPY . .
RUN pip wheel --no-deps --no-build-isolation --wheel-dir /package .

FROM base AS broker
COPY constraints.txt compose/requirements-broker.txt /requirements/
RUN pip install -c /requirements/constraints.txt -r /requirements/requirements-broker.txt
COPY --from=package /package /package
RUN pip install --no-deps /package/*.whl
USER 10001:10001
WORKDIR /tmp
EXPOSE 5550
ENTRYPOINT ["diloco"]
CMD ["broker", "--host", "0.0.0.0", "--keys", "/keys/broker"]

FROM base AS torch
# torch.compile needs a compiler at run time, also for GPUs.
ARG COMPILER=""
RUN if [ -n "${COMPILER}" ]; then \
      apt-get update && apt-get install -y --no-install-recommends "${COMPILER}" && rm -rf /var/lib/apt/lists/*; \
    fi
ARG TORCH_INDEX=https://download.pytorch.org/whl/cpu
RUN pip install --index-url "${TORCH_INDEX}" "torch>=2.6,<2.14"
COPY constraints.txt compose/requirements-broker.txt compose/requirements-learner.txt /requirements/
RUN pip install -c /requirements/constraints.txt -r /requirements/requirements-learner.txt
# What the user's own command needs. It is not constrained, because tools such as LLaMA-Factory pin other versions.
ARG PACKAGES=""
RUN if [ -n "${PACKAGES}" ]; then pip install ${PACKAGES}; fi
COPY --from=package /package /package
RUN pip install --no-deps /package/*.whl && python -m decoupled_diloco.common.tensors.kernels
# GKE mounts the GPU driver here, and does not add it to the linker's cache. NVIDIA's images set the same path.
ENV LD_LIBRARY_PATH=/usr/local/nvidia/lib:/usr/local/nvidia/lib64
USER 10001:10001
WORKDIR /results
ENTRYPOINT ["diloco"]

FROM torch AS syncer
CMD ["syncer"]

FROM torch AS learner
CMD ["learner"]
