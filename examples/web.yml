# A web server that is published on port 8080 of every node, and a Redis server that only the web
# server can reach. This stack runs containers, so it needs a node with Docker Engine.
version: "3.8"

services:
  web:
    image: nginx:1.27
    ports: ["8080:80"]
    networks: [front, back]
    deploy:
      replicas: 2

  store:
    image: redis:7
    networks: [back]

networks:
  front:
  back:
    internal: true
    driver_opts:
      encrypted: ""
