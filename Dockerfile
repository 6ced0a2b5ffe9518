# Two images from one file: `broker` has no torch, `train` has it and runs every other process.
#
#   docker build --target broker -t isles-broker .
#   docker build --target train -t isles-train --build-arg TORCH_SOURCE=... .
#
# TORCH_SOURCE is the Makefile's: the address of a package index with another build of torch, or a folder of wheels
# (`wheels` is the folder of that name beside this file; an absolute path is a folder of the base image). Without it
# pip's own settings decide, and a plain package index brings 5 GB of CUDA 13; see docs/guides/gpus.md.
ARG PYTHON_IMAGE=python:3.15-slim

FROM ${PYTHON_IMAGE} AS python
ENV PATH=/srv/isles/bin:$PATH PYTHONUNBUFFERED=1 PYTHONDONTWRITEBYTECODE=1
STOPSIGNAL SIGTERM

# The libraries and isles are separate layers. The former are built again only when the requirements change.
FROM python AS requirements
WORKDIR /build
COPY pyproject.toml .
RUN python3 -c "import tomllib; p = tomllib.load(open('pyproject.toml', 'rb'))['project']; \
extras = [one for name in ('cluster', 'compose', 'dashboard', 'relay', 'websocket') for one in p['optional-dependencies'][name]]; \
print(*p['dependencies'], *extras, sep='\n', file=open('base.txt', 'w')); \
train = [one for name in ('train', 'hf', 'bitsandbytes') for one in p['optional-dependencies'][name]]; \
print(*(one for one in train if not one.startswith('isles')), sep='\n', file=open('train.txt', 'w'))"

FROM python AS build
WORKDIR /build
RUN python3 -m venv --without-pip /srv/isles
ENV INSTALL="pip --python /srv/isles/bin/python install --no-cache-dir -c constraints.txt"
COPY constraints.txt wheels*/ ./wheels/
RUN mv wheels/constraints.txt .

FROM build AS package
COPY . .
RUN $INSTALL --no-deps .

FROM build AS build-broker
COPY --from=requirements /build/base.txt .
RUN $INSTALL -r base.txt

FROM build-broker AS build-train
COPY --from=requirements /build/train.txt .
ARG TORCH_SOURCE=
# As in the Makefile, torch comes from the source alone. If that lacks the pinned release, pip would take another build.
RUN case "$TORCH_SOURCE" in \
      "") set -- ;; \
      *://*) set -- --extra-index-url "$TORCH_SOURCE"; only="--index-url=$TORCH_SOURCE" ;; \
      *) set -- --find-links "$TORCH_SOURCE"; only=--no-index ;; \
    esac \
 && if [ -n "$TORCH_SOURCE" ] && ! PIP_EXTRA_INDEX_URL=" " PIP_FIND_LINKS=" " $INSTALL "$@" "$only" --no-deps torch; then \
      echo "pip cannot get the torch of constraints.txt from TORCH_SOURCE. Correct or unset it; see docs/guides/gpus.md." >&2; \
      exit 2; \
    fi \
 && $INSTALL "$@" -r train.txt

# In an image that builds on this one, `pip` must belong to the Python that runs.
RUN /srv/isles/bin/python -m ensurepip --default-pip
# A script's requirements, such as torchvision, come from the same source. The image gets no password.
RUN echo "$TORCH_SOURCE" | sed 's|//[^/]*@|//|' > /srv/isles/torch-source

FROM python AS process
RUN useradd --system --uid 10001 --create-home --shell /usr/sbin/nologin isles \
 && mkdir /data /cache /checkpoints /saved && chown isles:isles /data /cache /checkpoints /saved
USER isles
WORKDIR /data
ENTRYPOINT ["isles"]

FROM process AS broker
COPY --from=build-broker /srv/isles /srv/isles
# The volume of Compose's service `progress` takes its owner from this folder.
COPY --from=process --chown=isles:isles /saved /progress
COPY --from=package /srv/isles /srv/isles
# Port 7700 takes control messages, 7701 chunks, 7702 events.
EXPOSE 7700 7701 7702
HEALTHCHECK --interval=10s --timeout=30s --start-period=60s --retries=3 \
  CMD ["isles", "status", "--broker", "tcp://127.0.0.1:7700", "--timeout", "20", "--json"]
CMD ["broker"]

FROM process AS train
# Triton compiles a launcher for GPU kernels at run time, and torch uses it even in eager mode.
USER root
RUN apt-get update && apt-get install --yes --no-install-recommends gcc libc6-dev && rm -rf /var/lib/apt/lists/*
USER isles
# An adapter names a base model below /input by its path in this folder of the host.
ENV HF_HOME=/cache HOST_INPUT_DIR=.
# They belong to the user, so that `RUN pip install` needs no change of user.
COPY --from=build-train --chown=isles:isles /srv/isles /srv/isles
COPY --from=package --chown=isles:isles /srv/isles /srv/isles
# A process that ended has ended its container, so what is left to notice is one that is stopped, also below an init.
HEALTHCHECK --interval=10s --timeout=5s --start-period=30s --retries=3 \
  CMD ["sh", "-c", "! grep -qs '^State:.T' /proc/[0-9]*/status"]
CMD ["--help"]
