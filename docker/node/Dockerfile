# Node.js and the packages in package.json. docker/compose.example.yml mounts the script, so editing it needs no rebuild.
FROM node:22-slim
WORKDIR /app
COPY --chown=node package.json ./
RUN npm install --omit=dev
USER node
CMD ["node", "scripts/consumer.js"]
