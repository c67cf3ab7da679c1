# An image with the `tidings` command. The context is a folder with a binary for Linux, such as `bin` of the archive:
#
#     docker build --file packaging/Dockerfile --tag tidings FOLDER
FROM debian:stable-slim

# Webhooks, brokers and databases are verified with these authorities.
RUN apt-get update && apt-get install -y --no-install-recommends ca-certificates && rm -r /var/lib/apt/lists \
    && install -d -o 1000 -g 1000 /certs /data
COPY tidings /usr/local/bin/
# A binary for another system fails here, and not in production.
RUN tidings --version

USER 1000:1000
# On this address, a node starts only with a token in TIDINGS_HTTP__TOKEN.
ENV TIDINGS_HTTP__ADDRESS=0.0.0.0 TIDINGS_NODE__DATA_DIR=/data
# HTTP, other nodes, and service instances.
EXPOSE 7270 7271 7272
CMD ["tidings", "serve"]
