CREATE TABLE `dlock_fences` (
  `resource` varbinary(255) NOT NULL,
  `token` bigint(20) NOT NULL,
  `changed` datetime(6) NOT NULL,
  PRIMARY KEY (`resource`)
) ENGINE=InnoDB DEFAULT CHARSET=latin1 COLLATE=latin1_swedish_ci;
CREATE TABLE `dlock_locks` (
  `key` varbinary(255) NOT NULL,
  `version` bigint(20) NOT NULL,
  `record` mediumtext CHARACTER SET utf8mb4 COLLATE utf8mb4_general_ci NOT NULL,
  `holders` text CHARACTER SET utf8mb4 COLLATE utf8mb4_general_ci NOT NULL,
  `expires` datetime(6) DEFAULT NULL,
  `last_token` bigint(20) NOT NULL DEFAULT 0,
  `changed` datetime(6) NOT NULL,
  PRIMARY KEY (`key`)
) ENGINE=InnoDB DEFAULT CHARSET=latin1 COLLATE=latin1_swedish_ci COMMENT='dlock schema 2';
INSERT INTO `dlock_locks` VALUES
(0x696D706F7274,-6525389886849886908,'{\"v\":1,\"last_token\":1799156603404555,\"last_exclusive\":1799156603404555}','',NULL,1799156603404555,'2027-01-05 13:43:23.470873'),
(0x696D706F72741F6E6F7465,6331234954974129183,'{\"v\":1,\"write\":\"08dcf7be950d41a9ade67cc9d514ec49\",\"erased\":[],\"runs\":[{\"n\":1799156603406,\"a\":2495319791,\"s\":\"succeeded\",\"t\":1799156603406,\"f\":1799156603404555,\"o\":\"batch-7\",\"d\":53,\"l\":\"worker\"},{\"n\":1799156603306,\"a\":3118103695,\"s\":\"failed\",\"t\":1799156603306,\"f\":1799156603303281,\"o\":\"batch-7\",\"d\":50,\"l\":\"worker\",\"e\":\"exit status 3\"}]}','',NULL,0,'2027-01-05 13:43:23.465520');
