version: "3.8"
x-common: &common
  restart: unless-stopped
  environment:
    POSTGRES_PASSWORD: ${PASSWORD:?}
services:
  server:
    <<: *common
    image: ${IMAGES}:git${RELEASE:-}
    container_name: git
    init: true
    ports: ["80:80"]
    volumes:
      - repositories:/srv/git
      - ./git.conf:/etc/apache2/conf-enabled/git.conf:ro
    depends_on:
      db: {condition: service_healthy}
    healthcheck:
      test: [CMD, curl, -fsSo, /dev/null, "http://localhost/"]
      interval: 10s
  db:
    <<: *common
    image: ${IMAGES}:postgres
    command: postgres ${MISTAKE:-}
    shm_size: 128mb
    volumes:
      - db:/var/lib/postgresql
      - ./initdb:/docker-entrypoint-initdb.d:ro
    healthcheck:
      test: [CMD-SHELL, pg_isready -h localhost -U postgres]
      interval: 5s
      timeout: 5s
      retries: 5
      start_period: 30s
volumes:
  repositories:
  db:
