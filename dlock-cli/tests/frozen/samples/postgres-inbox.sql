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
INSERT INTO public.dlock_locks VALUES ('primary', 7573824000162, '1', '', NULL, 0, '2090-01-01 00:00:00.646107+00');
INSERT INTO public.dlock_locks VALUES ('job', 6405011502050823558, '{"v":1,"last_token":3786912001106162,"last_exclusive":3786912001106162,"holders":[{"id":"b217de727c16460f989d67b2f1b066d8","mode":"exclusive","ttl_ms":86400000,"label":"holder","since":3786912001106162,"origin":"915d1cd0e96f","token":3786912001106162,"floor":3786912001106162,"expires":3786998401104485}]}', 'holder', '2090-01-02 00:00:01.104485+00', 3786912001106162, '2090-01-01 00:00:01.106177+00');
INSERT INTO public.dlock_locks VALUES ('busy', 1671474308276169433, '{"v":1,"last_token":3786912005469053,"last_exclusive":0,"holders":[{"id":"e01c19386a5f4be3a49a20a0a6d38fac","mode":"shared","ttl_ms":30000,"label":"near","since":3786912005415008,"origin":"017dca1ce182","token":3786912005415008,"floor":3786912005415007,"expires":3786912035415008},{"id":"0fea23c5bda44231b25ace849a6fa5f4","mode":"shared","ttl_ms":30000,"label":"near","since":3786912005469053,"origin":"8955d1d5383e","token":3786912005469053,"floor":3786912005469052,"expires":3786912035469053}],"inbox":[{"receipts":{"list":6295823543129294230,"trimmed":3786912003732992,"dropped":0,"old":1,"ids":["d1c89e"]}},
{"post":{"until":3786912007551069,"seen":{"list":6295823543129294230,"count":1},"edits":[{"id":"e6ae172a3ebb4df8a961a5df9f476324","do":{"acquire":{"mode":"shared","ttl_ms":86400000,"label":"distant","tokens":1,"tokens_if_held":1,"max_queue":16,"origin":"2b7c12921d3f"}}}]}}]}', 'near; near', '2090-01-01 00:00:35.469053+00', 3786912005469053, '2090-01-01 00:00:05.550405+00');
ALTER TABLE ONLY public.dlock_fences
    ADD CONSTRAINT dlock_fences_pkey PRIMARY KEY (resource);
ALTER TABLE ONLY public.dlock_locks
    ADD CONSTRAINT dlock_locks_pkey PRIMARY KEY (key);
