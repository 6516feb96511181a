# Servers for trying dlock manually. Start one of them, for example Redis:
#
#   docker compose up -d redis
#   dlock run --url redis://127.0.0.1:6379 demo -- echo "I have the lock"
#
# The servers have their default settings, apart from addresses, passwords and NATS's JetStream. Tests start their own
# servers, and `cargo xtask servers --stock` starts such servers without Docker.
services:
  redis: # redis://127.0.0.1:6379
    image: redis:8
    ports: ["127.0.0.1:6379:6379"]

  valkey: # valkey://127.0.0.1:6389
    image: valkey/valkey:9
    ports: ["127.0.0.1:6389:6379"]

  # The servers of each deployment share one container, so that they name each other by addresses that also work on the host.
  redis-cluster: # redis://127.0.0.1:7001
    image: redis:8
    command:
      - bash
      - -c
      - |
        for port in {7001..7006}; do
          redis-server --port $$port --protected-mode no --cluster-enabled yes --cluster-config-file $$port.conf --dbfilename $$port.rdb &
          until redis-cli -p $$port ping; do sleep 0.1; done
        done
        redis-cli --cluster create 127.0.0.1:{7001..7006} --cluster-replicas 1 --cluster-yes
        wait
    init: true
    ports: ["127.0.0.1:7001-7006:7001-7006"]

  redis-sentinel: # redis+sentinel://127.0.0.1:26379,127.0.0.1:26380,127.0.0.1:26381/locks
    image: redis:8
    command:
      - bash
      - -c
      - |
        redis-server --port 7011 --protected-mode no --dbfilename 7011.rdb &
        for port in 7012 7013; do
          redis-server --port $$port --protected-mode no --dbfilename $$port.rdb --replicaof 127.0.0.1 7011 &
        done
        for port in {26379..26381}; do
          echo "sentinel monitor locks 127.0.0.1 7011 2" > $$port.conf
          redis-server $$port.conf --sentinel --port $$port --protected-mode no &
        done
        wait
    init: true
    ports: ["127.0.0.1:7011-7013:7011-7013", "127.0.0.1:26379-26381:26379-26381"]

  etcd: # etcd://127.0.0.1:2379
    image: gcr.io/etcd-development/etcd:v3.6.4
    command: etcd --listen-client-urls http://0.0.0.0:2379 --advertise-client-urls http://127.0.0.1:2379
    ports: ["127.0.0.1:2379:2379"]

  zookeeper: # zk://127.0.0.1:2181
    image: zookeeper:3.9
    ports: ["127.0.0.1:2181:2181"]

  consul: # consul://127.0.0.1:8500
    image: hashicorp/consul:1.20
    command: agent -dev -client 0.0.0.0
    ports: ["127.0.0.1:8500:8500"]

  postgres: # postgres://postgres:secret@127.0.0.1:5432/postgres?create=true
    image: postgres:17
    environment: { POSTGRES_PASSWORD: secret }
    ports: ["127.0.0.1:5432:5432"]

  mariadb: # mysql://root:secret@127.0.0.1:3306/locks?create=true
    image: mariadb:11
    environment: { MARIADB_ROOT_PASSWORD: secret, MARIADB_DATABASE: locks }
    ports: ["127.0.0.1:3306:3306"]

  nats: # nats://127.0.0.1:4222?create=true
    image: nats:2.12
    command: --jetstream
    ports: ["127.0.0.1:4222:4222"]

  dynamodb: # dynamodb://test:secret@locks?endpoint=http://127.0.0.1:8000&create=true
    image: amazon/dynamodb-local:2.6.1
    ports: ["127.0.0.1:8000:8000"]
