# Two tasks read a secret. To change the secret, edit db_password.txt and deploy again.
# To create a separate secret with a new name instead, deploy with VERSION=2.
version: "3.8"

services:
  reader:
    image: host
    command: ["sh", "-c", "wc -c /run/secrets/db_password; exec sleep infinity"]
    networks: [host]
    secrets: [db_password]
    deploy:
      replicas: 2

networks:
  host:
    external: true
    name: host

secrets:
  db_password:
    file: ./db_password.txt
    name: db_password-${VERSION:-1}
