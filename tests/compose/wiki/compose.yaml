services:
  wiki:
    image: ${IMAGES}:mediawiki${RELEASE:-}
    restart: always
    ports: ["80:80"]
    networks: [default, back]
    environment:
      WIKI_SERVER: http://${ADDRESS}
      WIKI_DB_HOST: db
      WIKI_DB_PASSWORD_FILE: /run/secrets/password
    secrets: [password]
    volumes:
      - settings:/data
      - ./extra.php:/etc/mediawiki/extra.php:ro
    depends_on:
      db: {condition: service_healthy}
      cache: {condition: service_started}
    healthcheck:
      test: curl -fsS 'http://localhost/mediawiki/api.php?action=query&format=json'
      interval: 10s
      start_period: 2m
  db:
    image: ${IMAGES}:mariadb
    restart: always
    command: mariadbd --transaction-isolation=READ-COMMITTED ${MISTAKE:-}
    networks: [back]
    environment:
      - MARIADB_DATABASE=wiki
      - MARIADB_USER=wiki
      - MARIADB_PASSWORD_FILE=/run/secrets/password
    secrets: [password]
    volumes: [db:/var/lib/mysql]
    healthcheck:
      test: [CMD, mariadb-admin, ping]
      interval: 10s
      start_period: 1m
  cache:
    image: ${IMAGES}:memcached
    restart: always
    networks: [back]
networks:
  back: {internal: true}
volumes:
  settings:
  db:
secrets:
  password: {environment: PASSWORD}
