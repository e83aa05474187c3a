# Portainer, with an agent on every node that has Docker Engine. At least one manager needs an
# attached engine. Portainer keeps its data in a local volume, so if you have several managers,
# add a constraint to the server that names one of them.
#
# Before you deploy this stack, read docs/how-to/portainer.md.
version: "3.8"

services:
  agent:
    image: portainer/agent:2.23.0
    volumes:
      # With an attached engine, this is Waxseal's socket.
      - /var/run/docker.sock:/var/run/docker.sock
      - /var/lib/docker/volumes:/var/lib/docker/volumes
    networks: [agents]
    deploy:
      mode: global

  server:
    image: portainer/portainer-ce:2.23.0
    # The agents generate self-signed certificates.
    command: ["--host", "tcp://tasks.agent:9001", "--tlsskipverify"]
    ports:
      - {target: 9443, published: 9443, mode: host}
    volumes:
      - data:/data
    networks: [agents]
    deploy:
      placement:
        constraints: [node.role == manager]

networks:
  agents:

volumes:
  data:
