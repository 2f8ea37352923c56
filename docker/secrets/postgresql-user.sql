-- PostgreSQL runs this only when it starts with an empty volume. Use the same password in database-address.
CREATE USER mtaq PASSWORD 'only-for-trying-out';
CREATE DATABASE mtaq OWNER mtaq;
-- The superuser can log in only from inside the container.
ALTER USER postgres PASSWORD NULL;
