# A template gives each task a file that contains its own name and slot.
# Edit greeting.tmpl and deploy with VERSION=2 to replace the tasks one at a time.
# If a new task fails, the service rolls back to the previous file.
version: "3.8"

services:
  greeter:
    image: host
    command: ["sh", "-c", "cat /run/secrets/greeting; exec sleep infinity"]
    networks: [host]
    secrets: [greeting]
    deploy:
      replicas: 2
      update_config:
        parallelism: 1
        monitor: 5s
        failure_action: rollback

networks:
  host:
    external: true
    name: host

secrets:
  greeting:
    file: ./greeting.tmpl
    name: greeting-${VERSION:-1}
    template_driver: golang
