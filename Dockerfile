# The image contains Python, the locked dependencies and mtaq. Build tools stay in the first stage.
FROM python:3.12 AS build
WORKDIR /src
COPY requirements/compile.txt requirements/runtime.txt requirements/
RUN python -m venv /build \
 && /build/bin/pip install --no-cache-dir --disable-pip-version-check --require-hashes -r requirements/compile.txt
RUN python -m venv --without-pip /opt/mtaq \
 && /build/bin/pip --python /opt/mtaq/bin/python install \
    --no-cache-dir --disable-pip-version-check --require-hashes -r requirements/runtime.txt
COPY pyproject.toml README.md LICENSE ./
COPY scripts/dev/compiling.py scripts/dev/constructors.py scripts/dev/
COPY mtaq/ mtaq/
# --build-arg COMPILE=0 skips mypyc: a much faster build, and a slower relay.
ARG COMPILE=1
RUN HATCH_BUILD_HOOKS_ENABLE=$COMPILE /build/bin/pip wheel \
    --disable-pip-version-check --no-deps --no-build-isolation --wheel-dir dist . \
 && /build/bin/pip --python /opt/mtaq/bin/python install \
    --no-cache-dir --disable-pip-version-check --no-deps --no-index dist/*.whl
# Your own packages. The constraints keep them from changing the versions that mtaq was tested with.
# local/compose.yml passes them as an argument, because local/ has secrets and stays out of the build context.
COPY docker/requirements.txt docker/
ARG REQUIREMENTS=
RUN printf '%s\n' "$REQUIREMENTS" >own-requirements.txt \
 && /build/bin/pip --python /opt/mtaq/bin/python freeze --exclude mtaq >constraints.txt \
 && /build/bin/pip --python /opt/mtaq/bin/python install \
    --no-cache-dir --disable-pip-version-check -c constraints.txt -r docker/requirements.txt -r own-requirements.txt
COPY scripts/dev/licenses.py scripts/dev/
COPY requirements/licenses/ requirements/licenses/
COPY docs/reference/licenses.md docs/reference/
RUN /opt/mtaq/bin/python scripts/dev/licenses.py /build/licenses

FROM python:3.12-slim
# The licence label names mtaq's licence and the packages' copyleft ones; /usr/local/share/licenses has them all.
LABEL org.opencontainers.image.title="mtaq" \
      org.opencontainers.image.description="An open-source mail relay that uses RabbitMQ for its queues" \
      org.opencontainers.image.licenses="Apache-2.0 AND LGPL-3.0-only AND MPL-2.0 AND LicenseRef-other"
COPY --from=build /opt/mtaq /opt/mtaq
COPY --from=build /build/licenses /usr/local/share/licenses
COPY docker/image.conf /etc/mtaq/mtaq.conf
COPY scripts/inbox_to_outbox.py scripts/inbox_to_maildir.py /usr/local/share/mtaq/
COPY docker/healthcheck /usr/local/bin/mtaq-healthcheck
# The directories are writable by group 0, so that the image also runs under an arbitrary uid, as on OpenShift.
# COPY keeps the modes of the checkout, which may be private.
RUN groupadd --gid 10001 mtaq \
 && useradd --uid 10001 --gid mtaq --no-create-home --home-dir /var/lib/mtaq --shell /usr/sbin/nologin mtaq \
 && install -d -o mtaq -g 0 -m 0770 /var/lib/mtaq /var/lib/mtaq-instance /var/lib/mtaq-trial /run/mtaq \
 && chmod -R a+rX /etc/mtaq /usr/local/share/mtaq \
 && chmod 755 /usr/local/bin/mtaq-healthcheck
ENV PATH=/opt/mtaq/bin:$PATH
USER 10001:10001
VOLUME /var/lib/mtaq
# An unprivileged port, so that no container engine needs an extra capability. Publish it as 25.
EXPOSE 2525
STOPSIGNAL SIGTERM
# Starting a check costs more CPU time than an idle worker uses. Docker 27 and later check every 5 s during startup.
HEALTHCHECK --interval=30s --timeout=6s --start-period=60s --retries=3 CMD ["mtaq-healthcheck"]
ENTRYPOINT ["mtaq"]
CMD ["run"]
