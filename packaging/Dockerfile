# The same image as packaging/build.sh writes. In the root of the repository:
#   docker build --file packaging/Dockerfile --tag localhost/krake-node:VERSION .
FROM rust:1.100-bookworm AS build
WORKDIR /source
COPY . .
# Released binaries keep the source of entropy that .cargo/config.toml leaves out.
ENV AWS_LC_SYS_NO_JITTER_ENTROPY=0
RUN cargo build --locked --profile production --bin krake-node --bin krakectl \
    && strip target/production/krake-node target/production/krakectl \
    && packaging/notices.sh target/notices \
    && packaging/image-root.sh target/production target/notices /image \
    && chown 65532:65532 /image/var/lib/krake /image/run/krake

FROM scratch
COPY --from=build /image /
USER 65532:65532
ENV PATH=/usr/bin
ENTRYPOINT ["krake-node"]
CMD ["run"]
