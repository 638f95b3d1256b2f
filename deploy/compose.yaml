# Three nodes with TLS on one machine, for trying things out: docker compose -f deploy/compose.yaml up --build, then
#   docker compose -f deploy/compose.yaml exec n1 dos-cluster --endpoints n1:7420 init --nodes n1:7420,n2:7420,n3:7420
# Commands on this machine reach the cluster at 127.0.0.1:7420, which is their default. They need the administrator's certificate:
#   (umask 077; docker compose -f deploy/compose.yaml exec -T n1 cat /certs/admin.pem >admin.pem); export DOS_CLUSTER_IDENTITY=$PWD/admin.pem
x-node: &node
  image: dos-cluster
  build:
    context: ..
    dockerfile: deploy/Containerfile
  restart: unless-stopped
  # The first node to start makes the certificates of all.
  entrypoint:
    - sh
    - -ec
    - |
      flock /certs/lock -c 'test -e /certs/admin.pem || dos-cluster certs create --dir /certs --valid-for 10y n1 n2 n3'
      exec dos-cluster "$$@"
    - sh
  environment:
    DOS_CLUSTER_IDENTITY: /certs/admin.pem

services:
  n1:
    <<: *node
    command: serve --data-dir /var/lib/dos-cluster --certs /certs/n1 --listen 0.0.0.0:7420 --advertise n1:7420 --peer-listen 0.0.0.0:7421 --advertise-peer n1:7421 --http-listen 0.0.0.0:7422 --advertise-http n1:7422
    volumes: [n1:/var/lib/dos-cluster, certs:/certs]
    ports: ["127.0.0.1:7420:7420"]
  n2:
    <<: *node
    command: serve --data-dir /var/lib/dos-cluster --certs /certs/n2 --listen 0.0.0.0:7420 --advertise n2:7420 --peer-listen 0.0.0.0:7421 --advertise-peer n2:7421 --http-listen 0.0.0.0:7422 --advertise-http n2:7422
    volumes: [n2:/var/lib/dos-cluster, certs:/certs]
  n3:
    <<: *node
    command: serve --data-dir /var/lib/dos-cluster --certs /certs/n3 --listen 0.0.0.0:7420 --advertise n3:7420 --peer-listen 0.0.0.0:7421 --advertise-peer n3:7421 --http-listen 0.0.0.0:7422 --advertise-http n3:7422
    volumes: [n3:/var/lib/dos-cluster, certs:/certs]

volumes:
  certs:
  n1:
  n2:
  n3:
