# Three agents on one host, for experiments: MEMBERLIST_KEY=$(memberlist keygen) podman compose up --scale memberlist=3
services:
  memberlist:
    build:
      context: ../..
      dockerfile: admin/deploy/Containerfile
    command: ["--join", "memberlist:7946"]
    environment:
      MEMBERLIST_KEY: ${MEMBERLIST_KEY:?generate a key with memberlist keygen}
    # A graceful leave takes at most 5 s.
    stop_grace_period: 15s
