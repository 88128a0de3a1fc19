-- One row for each request that has been carried out. A retry increments `attempts`, so that its commit writes WAL and
-- therefore waits for the synchronous standbys.
CREATE TABLE requests (
    id         text PRIMARY KEY,
    attempts   integer NOT NULL DEFAULT 1,
    created_at timestamptz NOT NULL DEFAULT now()
);

-- The application's own data. It has no unique key, so only the table `requests` prevents a duplicate payment.
CREATE TABLE payments (
    request_id text NOT NULL,
    cents      bigint NOT NULL
);
