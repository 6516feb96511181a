CREATE TABLE public.dlock_fences (
    resource text NOT NULL COLLATE pg_catalog."C",
    token bigint NOT NULL,
    changed timestamp with time zone NOT NULL
);
CREATE TABLE public.dlock_locks (
    key text NOT NULL COLLATE pg_catalog."C",
    version bigint NOT NULL,
    record text NOT NULL,
    holders text NOT NULL,
    expires timestamp with time zone,
    last_token bigint DEFAULT 0 NOT NULL,
    changed timestamp with time zone NOT NULL
)
WITH (fillfactor='50');
COMMENT ON TABLE public.dlock_locks IS 'dlock schema 2';
INSERT INTO public.dlock_locks VALUES ('primary', 7573824000266, '2 3786912000668038', '', NULL, 0, '2090-01-01 00:00:00.672682+00');
INSERT INTO public.dlock_locks VALUES ('job', -4901633236389383602, '{"v":1,"last_token":3786912030690660,"last_exclusive":3786912030690660}', '', NULL, 3786912030690660, '2090-01-01 00:00:30.836074+00');
ALTER TABLE ONLY public.dlock_fences
    ADD CONSTRAINT dlock_fences_pkey PRIMARY KEY (resource);
ALTER TABLE ONLY public.dlock_locks
    ADD CONSTRAINT dlock_locks_pkey PRIMARY KEY (key);
