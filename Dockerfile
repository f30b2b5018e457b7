# neon-local as a replacement for the postgres image in development and CI: see docs/start/container.md.
ARG BASE=docker.io/library/debian:trixie-slim

FROM $BASE AS server
# Debian 13 has Postgres 17. Another major comes from PGDG's repository or a mirror, whose key is needed only if it is not PGDG's.
ARG MAJOR=17
ARG PGDG_URL=https://apt.postgresql.org/pub/repos/apt
ARG PGDG_KEY=
ENV PG_MAJOR=$MAJOR
# libnss-myhostname resolves the names below db.localhost, which the API's connection strings have.
# initdb refuses a user without a name, and libnss-unknown gives one to any user ID. No user can be added after it.
RUN groupadd --system --gid 999 postgres && useradd --system --uid 999 --gid 999 --home-dir /var/lib/postgresql postgres \
 && mkdir -p /etc/postgresql-common && echo 'create_main_cluster = false' >/etc/postgresql-common/createcluster.conf \
 && export DEBIAN_FRONTEND=noninteractive && apt-get update \
 && if [ "$PG_MAJOR" != 17 ]; then \
      apt-get install --yes --no-install-recommends postgresql-common ca-certificates \
      && key=/usr/share/postgresql-common/pgdg/apt.postgresql.org.asc \
      && if [ -n "$PGDG_KEY" ]; then key=/etc/apt/keyrings/postgres.asc && printf '%s\n' "$PGDG_KEY" >$key; fi \
      && echo "deb [signed-by=$key] $PGDG_URL trixie-pgdg main" >/etc/apt/sources.list.d/postgres.list \
      && apt-get update --error-on=any; \
    fi \
 && apt-get install --yes --no-install-recommends postgresql-$PG_MAJOR postgresql-$PG_MAJOR-pgvector \
      $([ "$PG_MAJOR" -lt 18 ] || echo postgresql-$PG_MAJOR-jit) pgbouncer python3 locales ca-certificates tini libnss-myhostname \
 && apt-get install --yes libnss-unknown \
 && echo 'en_US.UTF-8 UTF-8' >/etc/locale.gen && locale-gen \
 && rm -rf /var/lib/apt/lists/* /var/cache/apt/* /var/cache/debconf/*-old /etc/ssl/private/ssl-cert-snakeoil.key \
 && install -d -m 1777 -o postgres -g postgres /var/lib/postgresql/data

FROM server AS build
# The server's headers are only unpacked, because their package would bring clang.
RUN apt-get update \
 && DEBIAN_FRONTEND=noninteractive apt-get install --yes --no-install-recommends \
      python3-venv gcc libc6-dev make libpq-dev libssl-dev libkrb5-dev \
 && cd /tmp && apt-get download postgresql-server-dev-$PG_MAJOR && dpkg --extract postgresql-server-dev-*.deb /
WORKDIR /source
COPY pyproject.toml requirements.lock ./
# The secret is optional: it holds the certificate authorities of a package mirror.
RUN --mount=type=secret,id=authorities \
    if [ -s /run/secrets/authorities ]; then export PIP_CERT=/run/secrets/authorities; fi \
 && python3 -m venv /opt/neon \
 && sed -n 's/^\([a-z][^\\]*\).*/\1/p' requirements.lock >constraints.txt \
 && python3 -c 'import tomllib; print(*tomllib.load(open("pyproject.toml", "rb"))["project"]["dependencies"], sep="\n")' >needed.txt \
 && /opt/neon/bin/pip install --no-cache-dir --constraint constraints.txt --requirement needed.txt setuptools wheel
COPY neon_native neon_native
COPY postgres_ext postgres_ext
RUN make --silent --jobs="$(nproc)" -C neon_native OUT=/opt/neon/libraries/native \
 && make --silent --jobs="$(nproc)" -C postgres_ext OUT=/opt/neon/libraries/pg$PG_MAJOR PG_CONFIG=/usr/lib/postgresql/$PG_MAJOR/bin/pg_config
COPY neon_services neon_services
# Of botocore's several hundred descriptions of services, only those that S3 and its credentials need stay.
RUN /opt/neon/bin/pip install --no-cache-dir --no-deps --no-build-isolation . \
 && /opt/neon/bin/pip uninstall --yes --quiet setuptools wheel pip \
 && find /opt/neon/lib/*/site-packages/botocore/data -mindepth 1 -maxdepth 1 -type d ! -name s3 ! -name 's[st][os]*' -exec rm -r {} + \
 && find /opt/neon/lib/*/site-packages/numpy -name tests -prune -exec rm -r {} + \
 && rm /opt/neon/lib/*/site-packages/zstandard/_cffi* \
 && strip --strip-debug /opt/neon/lib/*/site-packages/uvloop/*.so /opt/neon/lib/*/site-packages/zstandard/*.so \
 && rm -r /opt/neon/libraries/*/objects /opt/neon/libraries/*/*.o.d

FROM server
COPY --from=build /opt/neon /opt/neon
COPY tools/container-entrypoint /usr/local/bin/
RUN ln -s container-entrypoint /usr/local/bin/docker-entrypoint.sh && ln -s usr/local/bin/container-entrypoint /docker-entrypoint.sh \
 && mkdir /docker-entrypoint-initdb.d && mkdir -m 777 /etc/neon-local \
 && ln -s /var/lib/postgresql/data/neon/pgpass /etc/neon-local/pgpass
# With PGHOST and PGPASSFILE, psql and pg_isready work in the container without further arguments.
ENV PATH=/opt/neon/bin:/usr/lib/postgresql/$PG_MAJOR/bin:/usr/local/bin:/usr/sbin:/usr/bin NEON_LIB_DIR=/opt/neon/libraries \
    LANG=en_US.utf8 PGDATA=/var/lib/postgresql/data PGHOST=127.0.0.1 PGPASSFILE=/etc/neon-local/pgpass NEON_IN_CONTAINER=yes
# The first start then needs no initdb. Each project still gets a system identifier and a nonce of its own.
RUN python -m neon_services.pageserver.tenants.bootstrap /usr/lib/postgresql/$PG_MAJOR/bin $PG_MAJOR
EXPOSE 5432 4480
HEALTHCHECK --interval=2s --timeout=10s --start-period=120s CMD ["pg_isready", "--quiet"]
# The kernel drops a signal to the first process until that has a handler, which takes Python a moment.
ENTRYPOINT ["tini", "-s", "--", "container-entrypoint"]
CMD ["postgres"]
