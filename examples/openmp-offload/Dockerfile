FROM debian:12-slim AS build
RUN apt-get update && apt-get install -y --no-install-recommends gcc gcc-offload-nvptx libc6-dev
COPY build.sh offload.c /src/
RUN /src/build.sh /offload

FROM debian:12-slim
# The plugin loads libcuda.so.1, which rk mounts from the host.
RUN apt-get update && apt-get install -y --no-install-recommends libgomp1 libgomp-plugin-nvptx1 \
    && rm -rf /var/lib/apt/lists/*
COPY --from=build /offload /usr/local/bin/offload
USER 65534:65534
CMD ["/usr/local/bin/offload"]
