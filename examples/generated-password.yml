# PostgreSQL and a client share a password that the cluster generates, so nobody has to see or store
# it. This stack runs containers, so it needs a node with Docker Engine.
#
# `docker stack rm` keeps the database's volume, so Waxseal retains the password for 30 days. If you
# deploy the stack again in that time, the client can still log in.
version: "3.8"

services:
  db:
    image: postgres:17
    environment:
      POSTGRES_PASSWORD_FILE: /run/secrets/db_password
    secrets: [db_password]
    volumes:
      - data:/var/lib/postgresql/data
    deploy:
      labels:
        # The image reads the file at every start, but uses it only to create the database. Without
        # this label, a new password would restart the database for nothing.
        waxseal.secrets: inplace

  client:
    image: postgres:17
    command:
      - sh
      - -c
      - |
        trap exit TERM
        while :; do
          PGPASSWORD=$$(cat /run/secrets/db_password) \
            psql --host db --username postgres -Atc "SELECT 'logged in as ' || current_user"
          sleep "$${PAUSE:-5}"
        done
    secrets: [db_password]

volumes:
  data:

secrets:
  db_password:
    # Don't add `rotate` here. It would change the file, but not the password in the database.
    # To change both, see docs/how-to/rotate-database-password.md.
    driver: generate
    driver_opts:
      length: 40
