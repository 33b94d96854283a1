# One image for the control plane, the workers and the maintenance jobs. The command selects the role.
#   docker build -f deploy/compose/Dockerfile -t lakeshore .
# Set PYTHON to the version that your notebooks use: functions that are sent by value need the same major.minor.
# PACKAGES lists the packages that jobs import: --build-arg PACKAGES="numpy pandas".
# SYSTEM_PACKAGES lists Debian packages. torch.compile needs a compiler: --build-arg SYSTEM_PACKAGES=g++.
ARG PYTHON=3.12

FROM python:${PYTHON}-slim AS build
ARG PACKAGES=""
WORKDIR /src
COPY pyproject.toml hatch_build.py README.md LICENSE ./
COPY lakeshore lakeshore
COPY widgets widgets
# hadolint ignore=SC2086
RUN python -m venv /opt/lakeshore \
  && /opt/lakeshore/bin/pip install --no-cache-dir ".[postgres,storage]" ${PACKAGES}

FROM python:${PYTHON}-slim
ARG SYSTEM_PACKAGES=""
# tini forwards signals, and reaps processes that jobs leave behind.
# hadolint ignore=DL3008,SC2086
RUN apt-get update \
  && apt-get install --yes --no-install-recommends tini ${SYSTEM_PACKAGES} \
  && rm -rf /var/lib/apt/lists/* \
  && useradd --uid 10001 --create-home --home-dir /var/lib/lakeshore --shell /usr/sbin/nologin lakeshore
COPY --from=build /opt/lakeshore /opt/lakeshore
ENV PATH=/opt/lakeshore/bin:$PATH \
    PYTHONUNBUFFERED=1 \
    HOME=/var/lib/lakeshore \
    LAKESHORE_HOME=/var/lib/lakeshore
USER 10001:10001
WORKDIR /var/lib/lakeshore
EXPOSE 8080
ENTRYPOINT ["tini", "--"]
CMD ["lakeshore", "--help"]
